"""ckptfs beside Amazon's s3torchconnector, on a bucket with the timing of Amazon S3."""
