# A training pod with a volume of the CSI plugin. Its image need not contain ckptfs.
apiVersion: v1
kind: Pod
metadata:
  name: train
spec:
  nodeSelector:
    ckptfs.io/node: "true"
  containers:
    - name: train
      image: my-registry/my-training:latest
      command: [torchrun, --standalone, --nproc-per-node=8, train.py, --checkpoints, /ckpt]
      volumeMounts:
        - {name: ckpt, mountPath: /ckpt}
        - {name: commands, mountPath: /run/ckptfs}
  volumes:
    # The directory NAMESPACE/run-7 of the mount.
    - name: ckpt
      csi: {driver: csi.ckptfs.io, volumeAttributes: {directory: run-7}}
    # Only for `ckptfs ls`, `latest` and `wait`. Under SELinux, the pod does not start without readOnly: the kubelet
    # would try to relabel the volume.
    - name: commands
      csi: {driver: csi.ckptfs.io, readOnly: true, volumeAttributes: {commands: "true"}}
