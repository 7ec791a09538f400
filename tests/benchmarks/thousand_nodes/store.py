"""An S3 service that only counts the parts of large files, so that the elected node's real client can talk to it."""

import hashlib
import re
import threading
import uuid
from dataclasses import dataclass, field
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from urllib.parse import parse_qsl, unquote, urlsplit

ETAG = "0123456789abcdef" * 2  # of every part


@dataclass
class Entry:
    """An object, or a multipart upload. Only objects that came in one request have *data*."""

    meta: dict[str, str]
    data: bytes = b""
    size: int = 0
    parts: int = 0
    etag: str = field(default_factory=lambda: uuid.uuid4().hex)


class CountingStore(ThreadingHTTPServer):
    """One bucket. It checks If-None-Match like Amazon S3, but no signature, and lists no unfinished uploads."""

    request_queue_size = 128

    def __init__(self) -> None:
        super().__init__(("127.0.0.1", 0), _Handler)
        self.url = f"http://127.0.0.1:{self.server_port}"
        self.objects: dict[str, Entry] = {}
        self.uploads: dict[str, Entry] = {}
        self.requests = 0
        threading.Thread(target=self.serve_forever, daemon=True).start()

    def begin(self, meta: dict[str, str]) -> str:
        self.uploads[upload_id := uuid.uuid4().hex] = Entry(meta)
        return upload_id

    def add_parts(self, upload_id: str, count: int, size_bytes: int) -> None:
        self.uploads[upload_id].parts += count
        self.uploads[upload_id].size += size_bytes

    def handle_error(self, request: object, client_address: object) -> None:
        """Ignores the connections of the node that is killed at the end."""


class _Handler(BaseHTTPRequestHandler):
    protocol_version = "HTTP/1.1"
    disable_nagle_algorithm = True
    server: CountingStore

    def log_message(self, *arguments: object) -> None:
        pass

    def _serve(self) -> None:
        url = urlsplit(self.path)
        key = unquote(url.path)[1:].partition("/")[2]
        query = dict(parse_qsl(url.query, keep_blank_values=True))
        body = self.rfile.read(int(self.headers.get("Content-Length", 0)))
        meta = {name: text for name, text in self.headers.items() if name.startswith("x-amz-meta-")}
        self.server.requests += 1
        if not key:
            self._xml("" if "uploads" in query else self._listing(query.get("prefix", "")))
        elif "uploads" in query:
            self._xml(f"<UploadId>{self.server.begin(meta)}</UploadId>")
        elif "uploadId" in query:
            self._serve_upload(key, query["uploadId"], body)
        else:
            self._serve_object(key, body, meta)

    do_GET = do_HEAD = do_PUT = do_POST = do_DELETE = _serve  # noqa: N815

    def _listing(self, prefix: str) -> str:
        return "".join(
            f"<Contents><Key>{key}</Key><Size>{entry.size}</Size><ETag>{entry.etag}</ETag></Contents>"
            for key, entry in sorted(self.server.objects.copy().items())
            if key.startswith(prefix)
        )

    def _serve_upload(self, key: str, upload_id: str, body: bytes) -> None:
        upload = self.server.uploads.get(upload_id)
        if self.command == "PUT":
            self.server.add_parts(upload_id, 1, len(body))
            self._answer(200, b"", {"ETag": ETAG})
        elif self.command != "POST":
            self._xml("")
        elif key in self.server.objects and "If-None-Match" in self.headers:
            self._error(412, "PreconditionFailed")
        elif upload is None or body.count(b"<Part>") != upload.parts:
            self._error(400, "InvalidPart")
        else:
            self.server.objects[key] = self.server.uploads.pop(upload_id)
            self._xml(f"<ETag>{upload.etag}</ETag>")

    def _serve_object(self, key: str, body: bytes, meta: dict[str, str]) -> None:
        objects = self.server.objects
        if self.command == "DELETE":
            objects.pop(key, None)
            self._answer(204, b"", {})
        elif self.command == "PUT" and key in objects and "If-None-Match" in self.headers:
            self._error(412, "PreconditionFailed")
        elif self.command == "PUT":
            etag = hashlib.md5(body, usedforsecurity=False).hexdigest()
            objects[key] = Entry(meta, body, len(body), etag=etag)
            self._answer(200, b"", {"ETag": etag})
        elif (entry := objects.get(key)) is None:
            self._error(404, "NoSuchKey")
        elif span := re.fullmatch(r"bytes=(\d+)-(\d+)", self.headers.get("Range", "")):
            headers = {
                "ETag": entry.etag,
                "Content-Range": f"bytes {span[1]}-{span[2]}/{entry.size}",
            }
            self._answer(206, entry.data[int(span[1]) : int(span[2]) + 1], headers)
        else:
            self._answer(
                200, entry.data, entry.meta | {"ETag": entry.etag, "Content-Length": entry.size}
            )

    def _xml(self, text: str) -> None:
        self._answer(200, f"<Result>{text}</Result>".encode(), {})

    def _error(self, status: int, code: str) -> None:
        self._answer(status, f"<Error><Code>{code}</Code></Error>".encode(), {})

    def _answer(self, status: int, body: bytes, headers: dict) -> None:
        fields = {"Content-Length": len(body)} | headers
        head = "".join(f"{name}: {value}\r\n" for name, value in fields.items())
        body = b"" if self.command == "HEAD" else body
        self.wfile.write(f"HTTP/1.1 {status} -\r\n{head}\r\n".encode() + body)
