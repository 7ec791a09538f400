"""Direct access to a bucket, without the fault proxy."""

import contextlib
import os
from collections.abc import Callable
from typing import Any

from fs.storage.base import MANIFESTS, OWNER_KEY
from fs.storage.trash import TRASH
from tests.support.services.rgw import Rgw

MIB = 1 << 20
DATA = os.urandom(MIB)
PART = os.urandom(5 * MIB)  # the minimum size of all parts but the last
META = {"ckptfs-kind": "file"}
PREFIX = "ckpt"


class Bucket:
    """A new bucket. Keys are relative to PREFIX."""

    def __init__(self, rgw: Rgw) -> None:
        self.client = rgw.owner
        self.name = rgw.new_bucket()

    def put(self, key: str, data: bytes = DATA) -> str:
        """Creates an object as another program would. Returns its ETag."""
        answer = self.client.put_object(
            Bucket=self.name, Key=f"{PREFIX}/{key}", Body=data, Metadata=META
        )
        return str(answer["ETag"]).strip('"')

    def get(self, key: str) -> bytes:
        """Returns the contents of an object."""
        answer = self.client.get_object(Bucket=self.name, Key=f"{PREFIX}/{key}")
        return bytes(answer["Body"].read())

    def keys(self) -> list[str]:
        """Returns the keys in order, without the owner record, the manifests and the trash."""
        hidden = OWNER_KEY, MANIFESTS, TRASH
        return [key for key in self._all_keys() if not key.startswith(hidden)]

    def _all_keys(self) -> list[str]:
        listed = self.client.list_objects_v2(Bucket=self.name)
        assert not listed["IsTruncated"]
        return [entry["Key"].removeprefix(f"{PREFIX}/") for entry in listed.get("Contents", [])]

    def objects(self) -> dict[str, bytes]:
        """Returns the contents of all objects by key."""
        return self._contents(lambda key: True)

    def markers(self) -> dict[str, bytes]:
        """Returns all keys, with the contents of those objects that name others."""
        return self._contents(lambda key: key.endswith((".metadata", "latest")))

    def _contents(self, is_wanted: Callable[[str], bool]) -> dict[str, bytes]:
        """Lists again if a mount has deleted an object since the listing."""
        while True:
            with contextlib.suppress(self.client.exceptions.NoSuchKey):
                return {key: self.get(key) if is_wanted(key) else b"" for key in self.keys()}

    def uploads(self) -> list[str]:
        """Returns the keys of the unfinished multipart uploads."""
        return [upload["Key"].removeprefix(f"{PREFIX}/") for upload in self._uploads()]

    def begin(self, key: str) -> str:
        """Starts a multipart upload as another program would. Returns its ID."""
        answer = self.client.create_multipart_upload(Bucket=self.name, Key=f"{PREFIX}/{key}")
        return str(answer["UploadId"])

    def upload_ids(self) -> list[str]:
        """Returns the IDs of the unfinished multipart uploads."""
        return [upload["UploadId"] for upload in self._uploads()]

    def clear(self) -> None:
        """Removes all objects and unfinished uploads."""
        for upload in self._uploads():
            self.client.abort_multipart_upload(
                Bucket=self.name, Key=upload["Key"], UploadId=upload["UploadId"]
            )
        for key in self._all_keys():
            self.client.delete_object(Bucket=self.name, Key=f"{PREFIX}/{key}")

    def _uploads(self) -> list[Any]:
        return list(self.client.list_multipart_uploads(Bucket=self.name).get("Uploads", []))
