"""Opens the object store that a URL names.

Invariants:
- A URL that passes `parse_url` names one bucket and prefix, or one directory, and has only one spelling.
- boto3 is imported only when a store in S3 is opened.
"""

import importlib
import re
from typing import NamedTuple

from fs.storage.base import ObjectStore
from fs.storage.s3.options import InvalidStoreOption as InvalidStoreOption
from fs.storage.s3.options import S3Options as S3Options

ALLOWED = "use s3://BUCKET/PREFIX, s3://BUCKET or file:///DIRECTORY"
_BUCKET = re.compile(r"[A-Za-z0-9][A-Za-z0-9._-]{1,253}[A-Za-z0-9]")


class S3Url(NamedTuple):
    """A bucket and a prefix, which has no "/" at its ends and is empty for the whole bucket."""

    bucket: str
    prefix: str


class DirectoryUrl(NamedTuple):
    """An absolute path. "%" has no special meaning."""

    path: str


def parse_url(url: str) -> S3Url | DirectoryUrl:
    """Parses the URL of an object store, without connecting to it. Raises InvalidStoreOption."""
    if any(not character.isprintable() for character in url):
        raise InvalidStoreOption(f"{url!r}: contains characters that cannot be printed")
    scheme, colon, rest = url.partition("://")
    if not colon:
        raise InvalidStoreOption(f"{url!r} is not the URL of a store: {ALLOWED}")
    if scheme == "s3":
        return _s3(url, rest)
    if scheme == "file":
        return _directory(url, rest)
    if scheme in ("gs", "gcs"):
        raise InvalidStoreOption(
            f"{url!r}: unknown scheme {scheme!r}: for Google Cloud Storage, write s3:// instead, pass --s3-endpoint"
            " https://storage.googleapis.com, and put an HMAC key into AWS_ACCESS_KEY_ID and AWS_SECRET_ACCESS_KEY"
        )
    raise InvalidStoreOption(f"{url!r}: unknown scheme {scheme!r}: {ALLOWED}")


def check_url(url: str) -> None:
    """Raises InvalidStoreOption unless *url* can name an object store."""
    parse_url(url)


def open_store(url: str, options: S3Options) -> ObjectStore:
    """Opens the object store that *url* names, without connecting to it; `ObjectStore.check` does that.

    *options* apply to s3:// only. Raises InvalidStoreOption, StoreRefused.
    """
    parsed = parse_url(url)
    if isinstance(parsed, S3Url):
        from fs.storage.aliases import AliasedStore
        from fs.storage.s3.store import S3Store

        return AliasedStore(S3Store(parsed.bucket, parsed.prefix, options))
    from fs.storage.directory.store import DirectoryStore

    return DirectoryStore(parsed.path)


def open_moved_store(url: str, options: S3Options) -> ObjectStore:
    """Like `open_store`, with movers for large transfers. A directory gets none: its transfers do not hold the GIL."""
    store, parsed = open_store(url, options), parse_url(url)
    if not isinstance(parsed, S3Url):
        return store
    from fs.storage.movers.pool import MoverPool
    from fs.storage.s3.mover_store import MovedStore, store_movers

    return MovedStore(store, MoverPool(store_movers(parsed.bucket, parsed.prefix, options)))


def preload_store(url: str) -> None:
    """Loads all that `open_moved_store` needs. Reads no credentials, and sends no request."""
    if url.startswith("s3:"):
        from fs.storage.s3.boto3_client import load_descriptions

        for name in ("store", "mover_store"):
            importlib.import_module(f"fs.storage.s3.{name}")
        importlib.import_module("fs.storage.aliases")
        load_descriptions()
    elif url:
        importlib.import_module("fs.storage.directory.store")


def _s3(url: str, rest: str) -> S3Url:
    bucket, _, prefix = rest.partition("/")
    if "@" in bucket or ":" in bucket:
        raise InvalidStoreOption(
            "s3:// must be followed by the bucket name: set the endpoint with the option endpoint_url;"
            " credentials come from the standard AWS chain (environment, ~/.aws/credentials, instance role)"
        )
    if not _BUCKET.fullmatch(bucket):
        raise InvalidStoreOption(
            f"{url!r}: {bucket!r} is not a valid bucket name"
            f" (3 to 255 letters, digits, '.', '_' and '-'): {ALLOWED}"
        )
    return S3Url(bucket, _check_path(url, prefix.strip("/")) if prefix.strip("/") else "")


def _directory(url: str, rest: str) -> DirectoryUrl:
    if not rest.startswith("/"):
        raise InvalidStoreOption(
            f"{url!r}: a directory needs an absolute path after three slashes: file:///DIRECTORY"
        )
    path = rest.strip("/")
    if not path:
        raise InvalidStoreOption(
            f"{url!r}: the root directory cannot be a store: choose a directory below it"
        )
    return DirectoryUrl("/" + _check_path(url, path))


def _check_path(url: str, path: str) -> str:
    if any(part in ("", ".", "..") for part in path.split("/")):
        raise InvalidStoreOption(f"{url!r}: the path must not contain empty parts, '.' or '..'")
    return path
