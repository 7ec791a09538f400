{{- if .Values.hyperpod.enabled -}}
# Runs a gateway for Amazon's HyperPod checkpointing client on each node (docs/kubernetes.md). Needs csi.yaml.
{{- $service := lookup "v1" "Service" "aws-hyperpod" "ai-toolkit-gossip-headless" }}
{{- if and $service (ne (dig "spec" "selector" "app" "" $service) "hyperpod-gateway") }}
{{- fail "hyperpod.enabled: the Service aws-hyperpod/ai-toolkit-gossip-headless exists, and the gateway needs its name: turn off HyperPod's managed tiered checkpointing first" }}
{{- end }}
{{- /* On HyperPod the namespace is Amazon's. One that this release has created must stay in it, or Helm deletes it. */}}
{{- $namespace := lookup "v1" "Namespace" "" "aws-hyperpod" }}
{{- if or (not $namespace) (include "ckptfs.owns" (list . $namespace)) }}
apiVersion: v1
kind: Namespace
metadata:
  name: aws-hyperpod
---
{{- end }}
apiVersion: v1
kind: PersistentVolume
metadata:
  name: ckptfs-hyperpod
spec:
  capacity: {storage: 1Ti} # limits nothing
  accessModes: [ReadWriteMany]
  storageClassName: ""
  claimRef: {namespace: aws-hyperpod, name: ckptfs}
  csi: {driver: csi.ckptfs.io, volumeHandle: hyperpod, volumeAttributes: {directory: hyperpod}}
---
apiVersion: v1
kind: PersistentVolumeClaim
metadata:
  name: ckptfs
  namespace: aws-hyperpod
spec:
  accessModes: [ReadWriteMany]
  storageClassName: ""
  volumeName: ckptfs-hyperpod
  resources:
    requests: {storage: 1Ti}
---
# The client always connects to http://ai-toolkit-gossip-headless.aws-hyperpod.svc.cluster.local:9200.
apiVersion: v1
kind: Service
metadata:
  name: ai-toolkit-gossip-headless
  namespace: aws-hyperpod
spec:
  selector: {app: hyperpod-gateway}
  # Each pod saves through the gateway of its own node, into that node's RAM.
  internalTrafficPolicy: Local
  ports:
    - {name: http, port: 9200}
---
apiVersion: apps/v1
kind: DaemonSet
metadata:
  name: hyperpod-gateway
  namespace: aws-hyperpod
spec:
  selector:
    matchLabels: {app: hyperpod-gateway}
  template:
    metadata:
      labels: {app: hyperpod-gateway}
    spec:
      # As the daemon: a pod on a node without a gateway cannot save.
      {{- include "ckptfs.nodes" . | nindent 6 }}
      automountServiceAccountToken: false
      containers:
        - name: gateway
          image: {{ .Values.image }}
          command:
            - sh
            - -c
            - |
              case $POD_IP in *:*) all='[::]' ;; *) all=0.0.0.0 ;; esac
              exec ckptfs gateway hyperpod /hyperpod --listen "$all" --no-reset
          env:
            - name: POD_IP
              valueFrom:
                fieldRef: {fieldPath: status.podIP}
          ports:
            - {name: http, containerPort: 9200}
          readinessProbe:
            tcpSocket: {port: http}
          resources:
            # No memory limit, because checkpoints count towards the container that writes them. The ckptfs pod already
            # requests their memory.
            requests: {cpu: 100m, memory: 128Mi}
          volumeMounts:
            - {name: ckptfs, mountPath: /hyperpod}
            - {name: commands, mountPath: /run/ckptfs}
      volumes:
        - name: ckptfs
          persistentVolumeClaim: {claimName: ckptfs}
        # With it, the gateway checks the shards of all ranks in one request.
        - name: commands
          csi: {driver: csi.ckptfs.io, readOnly: true, volumeAttributes: {commands: "true"}}
{{- end }}
