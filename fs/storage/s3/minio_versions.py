"""Corrects the listings of versioned MinIO buckets, in which deleted objects have two side effects.

Invariants:
- MinIO lists a prefix that has only deleted objects. Such prefixes are left out.
- MinIO lists nothing below `a/` while old versions of an object `a` exist. If ckptfs wrote them, they move below
  `.ckptfs-tier/versions/`. A version is deleted only after it was copied.
"""

from fs.storage.base import HIDDEN, StoreRefused
from fs.storage.object_metadata import foreign_metadata
from fs.storage.s3.boto3_client import S3Client
from fs.storage.s3.listing import AFTER, S3Listing

FOLDER = f"{HIDDEN}/versions/"


def existing_prefixes(listing: S3Listing, parent: str, prefixes: list[str]) -> list[str]:
    """Returns those subdirectories of *parent* that have objects."""
    existing: set[str] = set()
    left = sorted(prefixes)
    token = None
    while left:
        page = listing.page(parent, deep=True, token=token or AFTER + left[0][:-1])
        keys = [listed.key for listed in page.objects]
        existing.update(key[: key.find("/", len(parent)) + 1] for key in keys)
        if page.next_token is None:
            break
        last = max(keys, default="")
        token = page.next_token if last < left[0] else None  # otherwise skip ahead
        left = [prefix for prefix in left if prefix > last]
    return [prefix for prefix in prefixes if prefix in existing]


def move_old_versions(client: S3Client, key: str) -> None:
    """Moves the versions of a deleted file away, because a directory has its name now. Raises StoreError."""
    full_key = client.prefix + key
    while True:
        try:
            answer = client.call("list_object_versions", key, Delimiter="/")
        except StoreRefused:
            return  # hardly any directory was a file, so this permission is optional
        versions, markers = (
            [entry for entry in answer.get(kind, ()) if entry.get("Key") == full_key]
            for kind in ("Versions", "DeleteMarkers")
        )
        if not any(marker.get("IsLatest") for marker in markers):
            return
        for version in versions:
            _copy_version(client, key, version["VersionId"])
        # the newest marker goes last, or an old version would appear again
        older = [entry for entry in versions + markers if not entry.get("IsLatest")]
        for entry in older or markers:
            client.call("delete_object", key, VersionId=entry["VersionId"])


def _copy_version(client: S3Client, key: str, version_id: str) -> None:
    meta = client.call("head_object", key, VersionId=version_id).get("Metadata", {})
    if foreign_metadata(meta) == meta:
        raise StoreRefused(
            f"{client.url}{key}: old versions of this object hide the directory of the same name in MinIO: "
            "delete them, or rename the directory"
        )
    source = {"Bucket": client.bucket, "Key": client.prefix + key, "VersionId": version_id}
    client.call("copy_object", f"{FOLDER}{version_id}/{key}", CopySource=source)
