"""Real DeepSpeed, megatron-core, MLflow, TensorBoard and the AWS command line, on three nodes with S3."""
