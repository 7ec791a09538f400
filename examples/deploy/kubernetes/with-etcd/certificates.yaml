# Generated from examples/deploy/helm by make_manifests.py (368b65488963). Edit only a copy.
# The signer, a pod that issues certificates to the pods of etcd and ckptfs. Only this pod has the private key of the
# certificate authority (the Secret ckptfs-authority, see docs/internals/deployment.md).
apiVersion: v1
kind: ServiceAccount
metadata:
  name: signer
  namespace: ckptfs
automountServiceAccountToken: false
---
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRole
metadata:
  name: ckptfs-signer
rules:
  - apiGroups: [certificates.k8s.io]
    resources: [certificatesigningrequests]
    verbs: [get, list]
  - apiGroups: [certificates.k8s.io]
    resources: [certificatesigningrequests/approval, certificatesigningrequests/status]
    verbs: [update]
  - apiGroups: [certificates.k8s.io]
    resources: [signers]
    resourceNames: [ckptfs.io/node]
    verbs: [approve, sign]
---
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRole
metadata:
  name: ckptfs-requester
rules:
  - apiGroups: [certificates.k8s.io]
    resources: [certificatesigningrequests]
    verbs: [create, get]
---
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRoleBinding
metadata:
  name: ckptfs-signer
roleRef: {apiGroup: rbac.authorization.k8s.io, kind: ClusterRole, name: ckptfs-signer}
subjects:
  - {kind: ServiceAccount, name: signer, namespace: ckptfs}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRoleBinding
metadata:
  name: ckptfs-requester
roleRef: {apiGroup: rbac.authorization.k8s.io, kind: ClusterRole, name: ckptfs-requester}
subjects:
  - {kind: ServiceAccount, name: ckptfs, namespace: ckptfs}
  - {kind: ServiceAccount, name: etcd, namespace: ckptfs}
---
apiVersion: apps/v1
kind: Deployment
metadata:
  name: signer
  namespace: ckptfs
  labels: {app: signer}
spec:
  replicas: 1
  selector:
    matchLabels: {app: signer}
  template:
    metadata:
      labels: {app: signer}
    spec:
      serviceAccountName: signer
      priorityClassName: ckptfs
      affinity:
        nodeAffinity:
          # Keeps the private key off the nodes that train. Remove this if you have no other nodes.
          requiredDuringSchedulingIgnoredDuringExecution:
            nodeSelectorTerms:
              - matchExpressions:
                - key: ckptfs.io/node
                  operator: NotIn
                  values:
                  - "true"
      securityContext:
        runAsNonRoot: true
        runAsUser: 1000
        runAsGroup: 1000
        fsGroup: 1000
        seccompProfile: {type: RuntimeDefault}
      containers:
        - name: signer
          image: ckptfs:0.9.0
          command: [certificates.py, sign, /api, /authority]
          securityContext:
            allowPrivilegeEscalation: false
            readOnlyRootFilesystem: true
            capabilities: {drop: [ALL]}
          resources:
            requests: {cpu: 50m, memory: 64Mi}
            limits: {memory: 256Mi}
          volumeMounts:
            - {name: api, mountPath: /api, readOnly: true}
            - {name: authority, mountPath: /authority, readOnly: true}
            - {name: tmp, mountPath: /tmp}
      volumes:
        - name: api
          projected:
            sources:
              - serviceAccountToken: {path: token}
              - configMap: {name: kube-root-ca.crt}
        - name: authority
          secret: {secretName: ckptfs-authority, defaultMode: 0440}
        - name: tmp
          emptyDir: {medium: Memory, sizeLimit: 1Mi}
