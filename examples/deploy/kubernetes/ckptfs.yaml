# Generated from examples/deploy/helm by make_manifests.py (29b35d9642df). Edit only a copy.
# Runs ckptfs on every node that its nodeSelector matches, and mounts it on /mnt/ckptfs/ckpt (docs/kubernetes.md).
apiVersion: v1
kind: Namespace
metadata:
  name: ckptfs
  labels:
    pod-security.kubernetes.io/enforce: privileged
---
apiVersion: v1
kind: ServiceAccount
metadata:
  name: ckptfs
  namespace: ckptfs
  annotations:
    # EKS: an IAM role with access to the bucket. docs/security.md lists the permissions.
    eks.amazonaws.com/role-arn: arn:aws:iam::111122223333:role/ckptfs
# The daemon's container gets no token for the Kubernetes API. EKS adds a separate token for the IAM role.
automountServiceAccountToken: false
---
apiVersion: scheduling.k8s.io/v1
kind: PriorityClass
metadata:
  name: ckptfs
description: The pods of ckptfs wait for room on a node. They preempt no pod, and only system pods preempt them.
value: 1000000000
preemptionPolicy: Never
---
apiVersion: v1
kind: ConfigMap
metadata:
  name: ckptfs
  namespace: ckptfs
data:
  ckptfs.toml: |
    mode = "1777"              # pods can save as any user
    durable = "s3://my-bucket/run-7"
    cluster = "auto"
    state_dir = "/var/lib/ckptfs-node/ckpt"
    metrics = "0.0.0.0:9469"
    log_format = "json"
    lease_s = 10
    stop_grace_s = 240
---
apiVersion: apps/v1
kind: DaemonSet
metadata:
  name: ckptfs
  namespace: ckptfs
  labels: {app: ckptfs}
spec:
  selector:
    matchLabels: {app: ckptfs}
  updateStrategy:
    # Volumes of the CSI plugin keep working while this pod is replaced. Pods that use a hostPath get errors: for them,
    # keep to OnDelete, and delete this pod when its node has no job.
    type: OnDelete
  template:
    metadata:
      labels: {app: ckptfs}
      annotations:
        cluster-autoscaler.kubernetes.io/enable-ds-eviction: "true"
    spec:
      serviceAccountName: ckptfs
      priorityClassName: ckptfs
      # Must be longer than stop_grace_s: until then ckptfs uploads or replicates files that exist only on this node.
      terminationGracePeriodSeconds: 300
      # Nodes connect to each other through the host network, which is faster than a pod network.
      hostNetwork: true
      dnsPolicy: ClusterFirstWithHostNet
      # Lets ckptfs see the memory limit of a writer. Without it, all writers get the slower plain I/O path.
      hostPID: true
      nodeSelector:
        ckptfs.io/node: "true"
      tolerations:
        # Not karpenter.sh/disrupted: Karpenter neither stops nor awaits a pod that tolerates it.
        - {operator: Exists, effect: NoExecute}
        - {operator: Exists, key: node.kubernetes.io/not-ready}
        - {operator: Exists, key: nvidia.com/gpu}
        - {operator: Exists, key: aws.amazon.com/neuron}
        - {operator: Exists, key: sagemaker.amazonaws.com/node-health-status}
      initContainers:
        - name: prepare
          image: ckptfs:0.9.0
          # Creates the mountpoint, and reads the node's zone.
          command:
            - sh
            - -ec
            - |
              # While ckptfs is not mounted, the immutable flag prevents writes to the node's disk.
              # A mount of the previous pod must not be touched: it would wait for the daemon of this pod.
              if ! grep -qF " /mnt/ckptfs/ckpt " /proc/self/mounts; then
                mkdir -p /mnt/ckptfs/ckpt && chattr +i /mnt/ckptfs/ckpt || true
              fi
              python -I -c 'import ckptfs; ckptfs.main("mount.csi.node_hold")' zone "$NODE" /api >/facts/zone ||
                echo "cannot read the zone of this node, so replicas may go to any zone"
          env: &node
            - name: NODE
              valueFrom:
                fieldRef: {fieldPath: spec.nodeName}
          securityContext:
            capabilities: {add: [LINUX_IMMUTABLE]}
          resources:
            requests: {cpu: 100m, memory: 128Mi}
            limits: {memory: 256Mi}
          volumeMounts:
            - {name: mnt, mountPath: /mnt/ckptfs, mountPropagation: HostToContainer}
            - {name: api, mountPath: /api, readOnly: true}
            - {name: facts, mountPath: /facts}
      containers:
        - name: ckptfs
          image: ckptfs:0.9.0
          command:
            - sh
            - -c
            - |
              case $HOST_IP in *:*) HOST_IP="[$HOST_IP]"; export CKPTFS_METRICS="${CKPTFS_METRICS-[::]:9469}" ;; esac
              # Fixed ports for connections between nodes, which the security group must allow.
              export CKPTFS_LISTEN="${CKPTFS_LISTEN-$HOST_IP}"
              zone=$(cat /facts/zone)
              [ -z "$zone" ] || export CKPTFS_DOMAIN="${CKPTFS_DOMAIN-within=$zone}"
              # When the node is short of memory, the kernel kills other pods first.
              echo -997 2>/dev/null >/proc/self/oom_score_adj
              # A stop writes the files that have no other copy to the node's disk.
              export CKPTFS_UNSAVED_DIR="${CKPTFS_UNSAVED_DIR-/var/lib/ckptfs-node/.unsaved}"
              # Size of the cache: the memory request below minus 1 GiB for ckptfs itself.
              exec ckptfs mount /mnt/ckptfs/ckpt --name ckpt --size "$((REQUESTED_MIB - 1024))MiB" \
                --config /etc/ckptfs/config/ckptfs.toml --foreground
          env:
            - name: REQUESTED_MIB
              valueFrom:
                resourceFieldRef: {resource: requests.memory, divisor: 1Mi}
            - name: CKPTFS_NODE
              valueFrom:
                fieldRef: {fieldPath: spec.nodeName}
            - name: HOST_IP
              valueFrom:
                fieldRef: {fieldPath: status.hostIP}
          ports:
            - {name: metrics, containerPort: 9469, hostPort: 9469}
            - {name: join, containerPort: 9470, hostPort: 9470}
            - {name: etcd, containerPort: 9471, hostPort: 9471}
            - {name: etcd-peers, containerPort: 9472, hostPort: 9472}
            - {name: nodes, containerPort: 9473, hostPort: 9473}
          lifecycle:
            # When all pods of the node are stopped together, the plugin must exit first. This daemon then serves the
            # jobs to their end and stores their files. Otherwise it would leave the mount to a successor that never comes.
            preStop:
              exec: {command: [sleep, "3"]}
          securityContext:
            # Required for mount(2), for /dev/fuse, and to make the mount visible to the node and other pods.
            privileged: true
          resources:
            # The memory request also sets the size of the cache. No memory limit, because replicas of other nodes'
            # files count towards this container, and so do files on the plain I/O path (docs/sizing.md).
            requests: {cpu: 500m, memory: 65Gi}
          startupProbe:
            exec: {command: &mounted [sh, -c, "stat -f -c %T /mnt/ckptfs/ckpt | grep -q fuse"]}
            periodSeconds: 2
            timeoutSeconds: 5
            # One hour, because a new cluster first imports the objects of the bucket, a few hundred per second.
            failureThreshold: 1800
          # No liveness probe: the supervisor replaces a worker that hangs, and the kubelet restarts the container when
          # the supervisor exits.
          readinessProbe:
            exec: {command: *mounted}
            periodSeconds: 10
            timeoutSeconds: 5
          volumeMounts:
            # Mounts the directory, not only the file: otherwise changes of the ConfigMap do not arrive here.
            - {name: config, mountPath: /etc/ckptfs/config, readOnly: true}
            - {name: facts, mountPath: /facts, readOnly: true}
            # The node's key and its copy of etcd outlive this pod.
            - {name: state, mountPath: /var/lib/ckptfs-node}
            - {name: fuse, mountPath: /dev/fuse}
            # Bidirectional, so that the node and its other pods see the mount.
            - {name: mnt, mountPath: /mnt/ckptfs, mountPropagation: Bidirectional}
            # Bidirectional, so that the cache (a tmpfs) stays mounted on the node when this pod ends. The next pod
            # finds all files in it: an upgrade, an eviction or a crash of the pod loses nothing.
            - {name: run, mountPath: /run/ckptfs, mountPropagation: Bidirectional}
        # Keeps autoscalers from removing this node while the bucket may lack its files (rights.yaml). It requests
        # nothing, so that the pod fits wherever that of release 0.8.0 did.
        - name: hold
          image: ckptfs:0.9.0
          command:
            - sh
            - -c
            - |
              if ! ls /opt/ckptfs/lib/*/site-packages/ckptfs/mount/csi/node_hold.py >/dev/null; then
                echo "this image cannot hold its node against autoscalers: use a newer one"
                exec sleep infinity
              fi
              exec python -I -c 'import ckptfs; ckptfs.main("mount.csi.node_hold")' hold "$NODE" /api ckpt 1800
          env: *node
          securityContext:
            allowPrivilegeEscalation: false
            readOnlyRootFilesystem: true
            capabilities: {drop: [ALL]}
          volumeMounts:
            - {name: api, mountPath: /api, readOnly: true}
            - {name: run, mountPath: /run/ckptfs, mountPropagation: HostToContainer}
      volumes:
        - name: config
          configMap: {name: ckptfs}
        - name: api
          projected:
            sources:
              - serviceAccountToken: {path: token}
              - configMap: {name: kube-root-ca.crt}
        - name: facts
          emptyDir: {medium: Memory, sizeLimit: 1Mi}
        - name: state
          hostPath: {path: /var/lib/ckptfs-node, type: DirectoryOrCreate}
        - name: fuse
          hostPath: {path: /dev/fuse, type: CharDevice}
        - name: mnt
          hostPath: {path: /mnt/ckptfs, type: DirectoryOrCreate}
        - name: run
          hostPath: {path: /run/ckptfs, type: DirectoryOrCreate}
