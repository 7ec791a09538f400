# Generated from examples/deploy/helm by make_manifests.py (1eafcb478215). Edit only a copy.
# The daemon's pod reads the zone of its node, and annotates the node for autoscalers. A role cannot be limited to the
# pod's own node or to some fields, so an admission policy does that.
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRole
metadata:
  name: ckptfs-node
rules:
  - apiGroups: [""]
    resources: [nodes]
    verbs: [get, patch]
---
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRoleBinding
metadata:
  name: ckptfs-node
roleRef: {apiGroup: rbac.authorization.k8s.io, kind: ClusterRole, name: ckptfs-node}
subjects:
  - {kind: ServiceAccount, name: ckptfs, namespace: ckptfs}
---
apiVersion: admissionregistration.k8s.io/v1
kind: ValidatingAdmissionPolicy
metadata:
  name: ckptfs-node
spec:
  failurePolicy: Fail
  matchConstraints:
    resourceRules:
      - {apiGroups: [""], apiVersions: [v1], operations: [UPDATE], resources: [nodes]}
  matchConditions:
    - name: from-ckptfs
      expression: request.userInfo.username == 'system:serviceaccount:ckptfs:ckptfs'
  variables:
    - name: holds
      expression: "['ckptfs.io/holds', 'karpenter.sh/do-not-disrupt', 'cluster-autoscaler.kubernetes.io/scale-down-disabled']"
    - name: before
      expression: oldObject.metadata.?annotations.orValue({})
    - name: after
      expression: object.metadata.?annotations.orValue({})
  validations:
    - message: ckptfs may change only the node of its pod
      expression: object.metadata.name in request.userInfo.extra['authentication.kubernetes.io/node-name']
    - message: ckptfs may change only the annotations for autoscalers
      expression: >-
        object.spec == oldObject.spec
        && object.metadata.?labels == oldObject.metadata.?labels
        && object.metadata.?finalizers == oldObject.metadata.?finalizers
        && object.metadata.?ownerReferences == oldObject.metadata.?ownerReferences
        && variables.before.all(key, key in variables.holds || key in variables.after)
        && variables.after.all(key, key in variables.holds || variables.before[?key] == variables.after[?key])
---
apiVersion: admissionregistration.k8s.io/v1
kind: ValidatingAdmissionPolicyBinding
metadata:
  name: ckptfs-node
spec:
  policyName: ckptfs-node
  validationActions: [Deny]
