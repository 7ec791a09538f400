# Runs ckptfs on every node that its nodeSelector matches, and mounts it on /mnt/ckptfs/ckpt (docs/kubernetes.md).
{{- if .Values.createNamespace }}
apiVersion: v1
kind: Namespace
metadata:
  name: ckptfs
  labels:
    pod-security.kubernetes.io/enforce: privileged
---
{{- end }}
apiVersion: v1
kind: ServiceAccount
metadata:
  name: ckptfs
  namespace: ckptfs
  {{- with .Values.role }}
  annotations:
    # EKS: an IAM role with access to the bucket. docs/security.md lists the permissions.
    eks.amazonaws.com/role-arn: {{ . }}
  {{- end }}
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
    {{- include "ckptfs.toml" . | nindent 4 }}
{{- $hasEtcd := include "ckptfs.hasEtcd" . }}
{{- $groupLabel := .Values.groupLabel | default "node.kubernetes.io/instance-type" }}
{{- $groups := .Values.groupMemory | default dict }}
{{- $python := "python -I -c 'import ckptfs; ckptfs.main(\"mount.csi.node_hold\")'" }}
{{- /* One DaemonSet for each group, and one for the other nodes. A node has one value of the label, and so one daemon. */}}
{{- range $group, $memory := merge (dict "" .Values.memory) $groups }}
{{- with $ }}
{{- $labels := ternary "{app: ckptfs}" (printf "{app: ckptfs, ckptfs.io/group: %q}" $group) (empty $group) }}
---
apiVersion: apps/v1
kind: DaemonSet
metadata:
  name: ckptfs{{ with $group }}-group-{{ regexReplaceAll "[^a-z0-9]+" (lower .) "-" }}{{ end }}
  namespace: ckptfs
  labels: {{ $labels }}
spec:
  selector:
    matchLabels: {{ $labels }}
  updateStrategy:
    # Volumes of the CSI plugin keep working while this pod is replaced. Pods that use a hostPath get errors: for them,
    # keep to OnDelete, and delete this pod when its node has no job.
    type: {{ .Values.updateStrategy }}
  template:
    metadata:
      labels: {{ $labels }}
      annotations:
        cluster-autoscaler.kubernetes.io/enable-ds-eviction: "true"
        {{- if eq .Values.updateStrategy "RollingUpdate" }}
        ckptfs.io/config: {{ include "ckptfs.toml" . | sha256sum | quote }}
        {{- end }}
    spec:
      serviceAccountName: ckptfs
      priorityClassName: ckptfs
      # Must be longer than stop_grace_s: until then ckptfs uploads or replicates files that exist only on this node.
      terminationGracePeriodSeconds: {{ add .Values.stopGraceSeconds 60 }}
      # Nodes connect to each other through the host network, which is faster than a pod network.
      hostNetwork: true
      dnsPolicy: ClusterFirstWithHostNet
      # Lets ckptfs see the memory limit of a writer. Without it, all writers get the slower plain I/O path.
      hostPID: true
      {{- include "ckptfs.nodes" . | nindent 6 }}
      {{- if $groups }}
      affinity:
        nodeAffinity:
          requiredDuringSchedulingIgnoredDuringExecution:
            nodeSelectorTerms:
              - matchExpressions:
                  {{- if $group }}
                  - {key: {{ $groupLabel }}, operator: In, values: [{{ quote $group }}]}
                  {{- else }}
                  - {key: {{ $groupLabel }}, operator: NotIn, values: {{ keys $groups | sortAlpha | toJson }}}
                  {{- end }}
      {{- end }}
      initContainers:
        - name: prepare
          image: {{ .Values.image }}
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
              {{ $python }} zone "$NODE" /api >/facts/zone ||
                echo "cannot read the zone of this node, so replicas may go to any zone"
              {{- if $hasEtcd }}
              # From the signer (certificates.yaml).
              exec certificates.py request /api /tls
              {{- end }}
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
            {{- if $hasEtcd }}
            - {name: tls, mountPath: /tls}
            {{- end }}
      containers:
        - name: ckptfs
          image: {{ .Values.image }}
          command:
            - sh
            - -c
            - |
              case $HOST_IP in *:*) HOST_IP="[$HOST_IP]"; export CKPTFS_METRICS="${CKPTFS_METRICS-[::]:9469}" ;; esac
              # Fixed ports for connections between nodes, which the security group must allow.
              export CKPTFS_LISTEN="${CKPTFS_LISTEN-$HOST_IP{{ if $hasEtcd }}:9470{{ end }}}"
              {{- if not (regexMatch `(?m)^\s*(domain\s*[=.]|\[domain\])` (.Values.config | default "")) }}
              zone=$(cat /facts/zone)
              [ -z "$zone" ] || export CKPTFS_DOMAIN="${CKPTFS_DOMAIN-{{ if .Values.spreadZones }}zone{{ else }}within{{ end }}=$zone}"
              {{- end }}
              {{- include "ckptfs.avoidOomKill" . | nindent 14 }}
              {{- if not $hasEtcd }}
              # A stop writes the files that have no other copy to the node's disk.
              export CKPTFS_UNSAVED_DIR="${CKPTFS_UNSAVED_DIR-/var/lib/ckptfs-node/.unsaved}"
              {{- end }}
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
            {{- with .Values.env }}
            {{- toYaml . | nindent 12 }}
            {{- end }}
          ports:
            - {name: metrics, containerPort: 9469, hostPort: 9469}
            {{- if $hasEtcd }}
            - {name: nodes, containerPort: 9470, hostPort: 9470}
            {{- else }}
            - {name: join, containerPort: 9470, hostPort: 9470}
            - {name: etcd, containerPort: 9471, hostPort: 9471}
            - {name: etcd-peers, containerPort: 9472, hostPort: 9472}
            - {name: nodes, containerPort: 9473, hostPort: 9473}
            {{- end }}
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
            requests: {cpu: 500m, memory: {{ $memory }}}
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
            {{- if $hasEtcd }}
            - {name: tls, mountPath: /etc/ckptfs/tls, readOnly: true}
            {{- else }}
            # The node's key and its copy of etcd outlive this pod.
            - {name: state, mountPath: /var/lib/ckptfs-node}
            {{- end }}
            - {name: fuse, mountPath: /dev/fuse}
            # Bidirectional, so that the node and its other pods see the mount.
            - {name: mnt, mountPath: /mnt/ckptfs, mountPropagation: Bidirectional}
            # Bidirectional, so that the cache (a tmpfs) stays mounted on the node when this pod ends. The next pod
            # finds all files in it: an upgrade, an eviction or a crash of the pod loses nothing.
            - {name: run, mountPath: /run/ckptfs, mountPropagation: Bidirectional}
            {{- with include "ckptfs.disk" . }}
            # At the node's own path, because the cache records it, and outlives this pod.
            - {name: disk, mountPath: {{ . | quote }}}
            {{- end }}
        # Keeps autoscalers from removing this node while the bucket may lack its files (rights.yaml). It requests
        # nothing, so that the pod fits wherever that of release 0.8.0 did.
        - name: hold
          image: {{ .Values.image }}
          command:
            - sh
            - -c
            - |
              if ! ls /opt/ckptfs/lib/*/site-packages/ckptfs/mount/csi/node_hold.py >/dev/null; then
                echo "this image cannot hold its node against autoscalers: use a newer one"
                exec sleep infinity
              fi
              exec {{ $python }} hold "$NODE" /api ckpt {{ ternary 1800 .Values.holdSeconds (kindIs "invalid" .Values.holdSeconds) | int }}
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
        {{- if $hasEtcd }}
        - name: tls
          emptyDir: {medium: Memory, sizeLimit: 1Mi}
        {{- else }}
        - name: state
          hostPath: {path: /var/lib/ckptfs-node, type: DirectoryOrCreate}
        {{- end }}
        - name: fuse
          hostPath: {path: /dev/fuse, type: CharDevice}
        - name: mnt
          hostPath: {path: /mnt/ckptfs, type: DirectoryOrCreate}
        - name: run
          hostPath: {path: /run/ckptfs, type: DirectoryOrCreate}
        {{- with include "ckptfs.disk" . }}
        - name: disk
          hostPath: {path: {{ . | quote }}, type: DirectoryOrCreate}
        {{- end }}
{{- end }}
{{- end }}
