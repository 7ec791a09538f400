# Generated from examples/deploy/helm by make_manifests.py (4f95984fb43a). Edit only a copy.
# An etcd cluster for ckptfs: three members on three nodes, each with its own volume. Clients need a certificate from
# the signer (certificates.yaml).
apiVersion: v1
kind: ServiceAccount
metadata:
  name: etcd
  namespace: ckptfs
automountServiceAccountToken: false
---
apiVersion: v1
kind: Service
metadata:
  name: etcd
  namespace: ckptfs
spec:
  clusterIP: None
  # Members must find each other before they can become ready.
  publishNotReadyAddresses: true
  selector: {app: etcd}
  ports:
    - {name: client, port: 2379}
    - {name: peer, port: 2380}
---
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata:
  name: etcd
  namespace: ckptfs
spec:
  # etcd needs a majority: two of three members.
  maxUnavailable: 1
  selector:
    matchLabels: {app: etcd}
---
apiVersion: apps/v1
kind: StatefulSet
metadata:
  name: etcd
  namespace: ckptfs
  labels: {app: etcd}
spec:
  serviceName: etcd
  replicas: 3
  podManagementPolicy: Parallel
  selector:
    matchLabels: {app: etcd}
  template:
    metadata:
      labels: {app: etcd}
    spec:
      serviceAccountName: etcd
      automountServiceAccountToken: false
      priorityClassName: ckptfs
      affinity:
        nodeAffinity:
          # Off the nodes that train. Not required: a member whose volume only such a node can reach must still start.
          preferredDuringSchedulingIgnoredDuringExecution:
            - weight: 100
              preference:
                matchExpressions:
                - key: ckptfs.io/node
                  operator: NotIn
                  values:
                  - "true"
        podAntiAffinity:
          requiredDuringSchedulingIgnoredDuringExecution:
            - topologyKey: kubernetes.io/hostname
              labelSelector:
                matchLabels: {app: etcd}
      topologySpreadConstraints:
        - topologyKey: topology.kubernetes.io/zone
          maxSkew: 1
          whenUnsatisfiable: ScheduleAnyway
          labelSelector:
            matchLabels: {app: etcd}
      securityContext:
        runAsNonRoot: true
        runAsUser: 1000
        runAsGroup: 1000
        fsGroup: 1000
        fsGroupChangePolicy: OnRootMismatch
        seccompProfile: {type: RuntimeDefault}
      initContainers:
        - name: certificate
          image: ckptfs:0.9.0
          command: [certificates.py, request, /api, /tls]
          securityContext: &closed
            allowPrivilegeEscalation: false
            readOnlyRootFilesystem: true
            capabilities: {drop: [ALL]}
          resources:
            requests: {cpu: 100m, memory: 128Mi}
            limits: {memory: 256Mi}
          volumeMounts:
            - {name: api, mountPath: /api, readOnly: true}
            - {name: tls, mountPath: /tls}
      containers:
        - name: etcd
          image: my-registry/etcd:v3.5.21 # a release of etcd, from a registry that you trust
          command:
            - etcd
            - --name=$(NAME)
            - --data-dir=/var/lib/etcd/data
            - --listen-client-urls=https://0.0.0.0:2379
            - --advertise-client-urls=https://$(NAME).etcd.ckptfs.svc:2379
            - --listen-peer-urls=https://0.0.0.0:2380
            - --initial-advertise-peer-urls=https://$(NAME).etcd.ckptfs.svc:2380
            - --initial-cluster=etcd-0=https://etcd-0.etcd.ckptfs.svc:2380,etcd-1=https://etcd-1.etcd.ckptfs.svc:2380,etcd-2=https://etcd-2.etcd.ckptfs.svc:2380
            - --initial-cluster-token=ckptfs
            - --client-cert-auth
            - --trusted-ca-file=/tls/ca.pem
            - --cert-file=/tls/node.pem
            - --key-file=/tls/node.key
            - --peer-client-cert-auth
            - --peer-trusted-ca-file=/tls/ca.pem
            - --peer-cert-file=/tls/node.pem
            - --peer-key-file=/tls/node.key
            # Without TLS, for the kubelet and Prometheus. Serves only health and metrics, no data.
            - --listen-metrics-urls=http://0.0.0.0:2381
            # 8 GiB instead of the default 2 GiB. ckptfs compacts the history itself.
            - --quota-backend-bytes=8589934592
          env:
            - name: NAME
              valueFrom:
                fieldRef: {fieldPath: metadata.name}
          ports:
            - {name: client, containerPort: 2379}
            - {name: peer, containerPort: 2380}
            - {name: metrics, containerPort: 2381}
          securityContext: *closed
          readinessProbe:
            httpGet: {path: /health, port: metrics}
            periodSeconds: 5
            timeoutSeconds: 3
          resources:
            requests: {cpu: 500m, memory: 1Gi}
            limits: {memory: 4Gi}
          volumeMounts:
            - {name: data, mountPath: /var/lib/etcd}
            - {name: tls, mountPath: /tls, readOnly: true}
      volumes:
        - name: api
          projected:
            sources:
              - serviceAccountToken: {path: token}
              - configMap: {name: kube-root-ca.crt}
        - name: tls
          emptyDir: {medium: Memory, sizeLimit: 1Mi}
  volumeClaimTemplates:
    - metadata:
        name: data
      spec:
        # No storageClassName: uses the default StorageClass. New EKS clusters have none (docs/kubernetes.md).
        accessModes: [ReadWriteOnce]
        resources:
          requests:
            storage: 20Gi
