# Runs a gateway for Amazon's HyperPod checkpointing client on each node (docs/hyperpod.md). Apply ckptfs.yaml first.
apiVersion: v1
kind: Namespace
metadata:
  name: aws-hyperpod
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
      nodeSelector:
        ckptfs.io/node: "true"
      automountServiceAccountToken: false
      initContainers:
        - name: mounted
          image: ckptfs:0.2.0
          command: [sh, -c, "until stat -f -c %T /mnt/ckptfs/ckpt | grep -q fuse; do sleep 1; done"]
          volumeMounts: &checkpoints
            - {name: mnt, mountPath: /mnt/ckptfs, mountPropagation: HostToContainer}
      containers:
        - name: gateway
          image: ckptfs:0.2.0
          command:
            - sh
            - -c
            - >-
              mkdir -p /mnt/ckptfs/ckpt/hyperpod &&
              exec ckptfs gateway hyperpod /mnt/ckptfs/ckpt/hyperpod --listen 0.0.0.0 --no-reset
          ports:
            - {name: http, containerPort: 9200}
          readinessProbe:
            tcpSocket: {port: http}
          resources:
            # No memory limit, because checkpoints count towards the container that writes them. The ckptfs pod already
            # requests their memory.
            requests: {cpu: 100m, memory: 128Mi}
          volumeMounts: *checkpoints
      volumes:
        - name: mnt
          hostPath: {path: /mnt/ckptfs}
