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
      terminationGracePeriodSeconds: {{ add .Values.giveUpSeconds 30 }}
      # To see which volumes the sender of a command has mounted.
      hostPID: true
      {{- include "ckptfs.nodes" . | nindent 6 }}
      containers:
        - name: csi
          image: {{ .Values.image }}
          command:
            - sh
            - -c
            - |
              {{- include "ckptfs.avoidOomKill" . | nindent 14 }}
              exec "$0" "$@"
            - ckptfs
            - csi
            - /mnt/ckptfs/ckpt
            - --name=ckpt
            - --node=$(NODE)
            - --kubelet-dir={{ .Values.kubeletDir }}
            - --give-up={{ .Values.giveUpSeconds }}s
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
            - {name: kubelet, mountPath: {{ .Values.kubeletDir }}, mountPropagation: Bidirectional}
            - {name: mnt, mountPath: /mnt/ckptfs, mountPropagation: HostToContainer}
            - {name: run, mountPath: /run/ckptfs, mountPropagation: HostToContainer}
      volumes:
        - name: kubelet
          hostPath: {path: {{ .Values.kubeletDir }}, type: Directory}
        - name: mnt
          hostPath: {path: /mnt/ckptfs, type: DirectoryOrCreate}
        - name: run
          hostPath: {path: /run/ckptfs, type: DirectoryOrCreate}
