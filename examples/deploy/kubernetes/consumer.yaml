# A training pod that saves to the mount of its node. Its image does not contain ckptfs. volume.yaml creates the claim.
apiVersion: v1
kind: Pod
metadata:
  name: train
spec:
  initContainers:
    # Waits for the mount. Otherwise the pod could write to the node's disk, and the mount would then hide these files.
    - name: mounted
      image: my-registry/my-training:latest
      command: [sh, -c, "until stat -f -c %T /mnt/ckptfs/ckpt | grep -q fuse; do sleep 1; done"]
      volumeMounts: &checkpoints
        # The parent directory with HostToContainer: when ckptfs is mounted again, this pod sees the new mount without a
        # restart.
        - {name: ckptfs, mountPath: /mnt/ckptfs, mountPropagation: HostToContainer}
  containers:
    - name: train
      image: my-registry/my-training:latest
      command: [torchrun, --standalone, --nproc-per-node=8, train.py, --checkpoints, /mnt/ckptfs/ckpt]
      resources:
        # The limit has room for the arena, so that saves use passthrough (docs/sizing.md). The request does not,
        # because the ckptfs pod already requests this memory.
        requests: {memory: 448Gi}
        limits: {memory: 512Gi}
      volumeMounts: *checkpoints
  volumes:
    - name: ckptfs
      persistentVolumeClaim: {claimName: ckptfs}
