"""Imports botocore and reads its description of S3 before the fork, which saves each worker 0.15 s of CPU time."""

from fs.storage.s3 import boto3_client, store

_ = store
_loader = boto3_client._loader(None)
_loader.load_data_with_path("endpoints")
for _kind in ("service-2", "endpoint-rule-set-1"):
    _loader.load_service_model("s3", _kind, api_version=None)
