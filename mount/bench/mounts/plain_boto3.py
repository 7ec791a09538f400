"""Uploads and downloads with boto3 alone.

boto3 gets the same endpoint, credentials, checksums, part size and number of parallel requests as the mount.
"""

import time
from pathlib import Path
from typing import Any

import boto3
import botocore.exceptions as boto_errors
from boto3.exceptions import Boto3Error
from boto3.s3.transfer import TransferConfig
from botocore.config import Config

from fs.errors import CkptfsError
from fs.storage.options import S3Options

MULTIPART_ABOVE_BYTES = 8 << 20  # boto3's own default

_FAILURES = (boto_errors.BotoCoreError, boto_errors.ClientError, Boto3Error, ValueError)


class PlainBoto3:
    """One bucket, accessed through boto3's managed transfers. Methods raise CkptfsError."""

    def __init__(self, bucket: str, options: S3Options, part_bytes: int, transfers: int) -> None:
        self._bucket = bucket
        self._transfer = TransferConfig(
            multipart_threshold=MULTIPART_ABOVE_BYTES,
            multipart_chunksize=part_bytes,
            max_concurrency=transfers,
            preferred_transfer_client="classic",
        )
        config = Config(
            max_pool_connections=max(10, transfers),
            request_checksum_calculation=options.request_checksum_calculation,
            response_checksum_validation=options.response_checksum_validation,
            s3=options.boto3_addressing(),
        )
        try:
            session = boto3.Session(
                profile_name=options.profile or None, region_name=options.region or None
            )
            self._client: Any = session.client(
                "s3",
                endpoint_url=options.endpoint_url or None,
                verify=options.ca_bundle or None,
                config=config,
            )
        except _FAILURES as error:
            raise CkptfsError(f"cannot create a boto3 client for s3://{bucket}: {error}") from error

    def upload_s(self, path: Path, key: str) -> float:
        """Runs `upload_file` and returns its seconds."""
        start_s = time.perf_counter()
        try:
            self._client.upload_file(str(path), self._bucket, key, Config=self._transfer)
        except _FAILURES as error:
            raise CkptfsError(f"upload_file to s3://{self._bucket}/{key}: {error}") from error
        return time.perf_counter() - start_s

    def download_s(self, key: str, path: Path) -> float:
        """Runs `download_file` and returns its seconds."""
        start_s = time.perf_counter()
        try:
            self._client.download_file(self._bucket, key, str(path), Config=self._transfer)
        except _FAILURES as error:
            raise CkptfsError(f"download_file of s3://{self._bucket}/{key}: {error}") from error
        return time.perf_counter() - start_s

    def delete_all(self, prefix: str) -> None:
        """Deletes all objects, and aborts all multipart uploads, whose key starts with *prefix*."""
        try:
            for page in self._client.get_paginator("list_multipart_uploads").paginate(
                Bucket=self._bucket, Prefix=prefix
            ):
                for upload in page.get("Uploads", ()):
                    self._client.abort_multipart_upload(
                        Bucket=self._bucket, Key=upload["Key"], UploadId=upload["UploadId"]
                    )
            for page in self._client.get_paginator("list_objects_v2").paginate(
                Bucket=self._bucket, Prefix=prefix
            ):
                for found in page.get("Contents", ()):
                    self._client.delete_object(Bucket=self._bucket, Key=found["Key"])
        except _FAILURES as error:
            raise CkptfsError(
                f"cannot delete the benchmark's objects below s3://{self._bucket}/{prefix}: {error}"
            ) from error
