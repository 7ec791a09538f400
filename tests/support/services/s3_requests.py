"""Parses S3 requests: operation (boto3's name) and key. Pure."""

from dataclasses import dataclass
from urllib.parse import parse_qsl, unquote

from tests.support.services.http_wire import Head


@dataclass
class Request:
    """One request and its result. *headers*: lower-case names. *query*: keys without a value map to ""."""

    number: int
    at_s: float
    operation: str
    method: str
    path: str
    bucket: str
    key: str
    query: dict[str, str]
    headers: dict[str, str]
    fault: str | None = None
    body_bytes: int = 0
    # status code of the store; None: it did not get the whole request, or did not answer
    upstream_status: int | None = None
    status: int | None = None  # status code sent to the client; None: no response
    done: bool = False

    @property
    def access_key(self) -> str:
        """The access key that signed the request."""
        return self.headers.get("authorization", "").partition("Credential=")[2].split("/")[0]


def request_of(head: Head, number: int, at_s: float) -> Request:
    """Parses the head of a request. *number*: order of arrival, from 1. *at_s*: monotonic time."""
    method, target, _ = head.first.split(" ", 2)
    path, _, query_text = target.partition("?")
    bucket, _, key = unquote(path).removeprefix("/").partition("/")
    query = dict(parse_qsl(query_text, keep_blank_values=True))
    headers = {name.lower(): value for name, value in head.headers}
    operation = operation_of(method, key, query, headers)
    return Request(number, at_s, operation, method, path, bucket, key, query, headers)


def operation_of(method: str, key: str, query: dict[str, str], headers: dict[str, str]) -> str:
    """Returns boto3's name of the operation: put_object, upload_part, list_objects_v2 ..."""
    if not key:
        return _bucket_operation(method, query)
    copies = "x-amz-copy-source" in headers
    part = "uploadId" in query
    names = {
        ("PUT", False): "copy_object" if copies else "put_object",
        ("PUT", True): "upload_part_copy" if copies else "upload_part",
        ("POST", False): "create_multipart_upload",
        ("POST", True): "complete_multipart_upload",
        ("GET", False): "get_object",
        ("GET", True): "list_parts",
        ("HEAD", False): "head_object",
        ("DELETE", False): "delete_object",
        ("DELETE", True): "abort_multipart_upload",
    }
    return names.get((method, part), f"other_{method.lower()}")


def _bucket_operation(method: str, query: dict[str, str]) -> str:
    if method == "GET":
        for name, operation in (
            ("uploads", "list_multipart_uploads"),
            ("list-type", "list_objects_v2"),
            ("location", "get_bucket_location"),
        ):
            if name in query:
                return operation
        return "list_objects"
    names = {"PUT": "create_bucket", "HEAD": "head_bucket", "DELETE": "delete_bucket"}
    return names.get(method, "delete_objects" if "delete" in query else f"other_{method.lower()}")
