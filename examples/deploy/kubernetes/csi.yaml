# Generated from examples/deploy/helm by make_manifests.py (9e6e1013221f). Edit only a copy.
# The CSI node plugin: mounts volumes for pods, and keeps them working while the node's ckptfs pod is replaced.
apiVersion: storage.k8s.io/v1
kind: CSIDriver
metadata:
  name: csi.ckptfs.io
spec:
  attachRequired: false
  # The plugin limits an inline volume to the directory of its pod's namespace.
  podInfoOnMount: true
  # Otherwise the kubelet would change the group of all files for a pod with fsGroup.
  fsGroupPolicy: None
  volumeLifecycleModes: [Ephemeral, Persistent]
---
apiVersion: apps/v1
kind: DaemonSet
metadata:
  name: ckptfs-csi
  namespace: ckptfs
  labels: {app: ckptfs-csi}
spec:
  selector:
    matchLabels: {app: ckptfs-csi}
  template:
    metadata:
      labels: {app: ckptfs-csi}
    spec:
      automountServiceAccountToken: false
      priorityClassName: ckptfs
      # While the node has no daemon, the plugin stays until one serves, or until --give-up has passed.
      terminationGracePeriodSeconds: 330
      # To see which volumes the sender of a command has mounted.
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
      containers:
        - name: csi
          image: ckptfs:0.9.0
          command:
            - sh
            - -c
            - |
              # When the node is short of memory, the kernel kills other pods first.
              echo -997 2>/dev/null >/proc/self/oom_score_adj
              exec "$0" "$@"
            - ckptfs
            - csi
            - /mnt/ckptfs/ckpt
            - --name=ckpt
            - --node=$(NODE)
            - --kubelet-dir=/var/lib/kubelet
            - --give-up=300s
          env:
            - name: NODE
              valueFrom:
                fieldRef: {fieldPath: spec.nodeName}
          securityContext:
            # Required for mount(2), and to make the volumes visible to the kubelet.
            privileged: true
          resources:
            requests: {cpu: 100m, memory: 128Mi}
          volumeMounts:
            - {name: kubelet, mountPath: /var/lib/kubelet, mountPropagation: Bidirectional}
            - {name: mnt, mountPath: /mnt/ckptfs, mountPropagation: HostToContainer}
            - {name: run, mountPath: /run/ckptfs, mountPropagation: HostToContainer}
      volumes:
        - name: kubelet
          hostPath: {path: /var/lib/kubelet, type: Directory}
        - name: mnt
          hostPath: {path: /mnt/ckptfs, type: DirectoryOrCreate}
        - name: run
          hostPath: {path: /run/ckptfs, type: DirectoryOrCreate}
