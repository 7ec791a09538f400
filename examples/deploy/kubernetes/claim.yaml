# A claim for tools that accept no inline volume, such as `hyp create`. A volume has only one claim: for each other
# namespace, copy both objects, and change their names and the directory.
apiVersion: v1
kind: PersistentVolume
metadata:
  name: checkpoints-default
spec:
  capacity: {storage: 1Ti} # limits nothing
  accessModes: [ReadWriteMany]
  storageClassName: ""
  claimRef: {namespace: default, name: checkpoints}
  # The directory starts at the root of the mount.
  csi: {driver: csi.ckptfs.io, volumeHandle: checkpoints-default, volumeAttributes: {directory: default}}
  # Pods with this claim run only on nodes with a mount.
  nodeAffinity:
    required:
      nodeSelectorTerms:
        - matchExpressions:
            - {key: ckptfs.io/node, operator: In, values: ["true"]}
---
apiVersion: v1
kind: PersistentVolumeClaim
metadata:
  name: checkpoints
  namespace: default
spec:
  accessModes: [ReadWriteMany]
  storageClassName: ""
  volumeName: checkpoints-default
  resources:
    requests: {storage: 1Ti}
