"""A fake Kubernetes API server with CertificateSigningRequests, one node, and service account tokens."""

import copy
import json
import ssl
import threading
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path
from typing import Any
from urllib.parse import urlsplit

import kubernetes_validate

from mount.cli.cluster import make_authority, make_node

GROUP = "/apis/certificates.k8s.io/v1/certificatesigningrequests"
ACCOUNT = "system:serviceaccount:ckptfs:"


class ApiServer:
    """Listens on loopback until `close`. *requests* contains the created objects by name."""

    def __init__(self, directory: Path) -> None:
        self.requests: dict[str, dict[str, Any]] = {}
        self.node: dict[str, Any] = {"resourceVersion": "1", "annotations": {}}  # its metadata
        self._directory = directory
        self._users: dict[str, dict[str, Any]] = {}
        make_authority(directory, 1)
        context = ssl.create_default_context(ssl.Purpose.CLIENT_AUTH)
        own = make_node(directory, "127.0.0.1", 1)
        context.load_cert_chain(own / "node.pem", own / "node.key")
        server = self

        class Handler(BaseHTTPRequestHandler):
            def answer(self) -> None:
                length = int(self.headers.get("Content-Length", 0))
                body = json.loads(self.rfile.read(length)) if length else None
                user = server._users.get(self.headers["Authorization"].removeprefix("Bearer "))
                status, reply = 401, {}
                if user is not None:
                    status, reply = 200, server._answer(self.command, self.path, body, user)
                text = json.dumps(reply).encode()
                self.send_response(status)
                self.send_header("Content-Length", str(len(text)))
                self.end_headers()
                self.wfile.write(text)

            do_GET = do_POST = do_PUT = do_PATCH = answer  # noqa: N815

            def log_message(self, *_: Any) -> None:
                pass

        self._server = ThreadingHTTPServer(("127.0.0.1", 0), Handler)
        self._server.socket = context.wrap_socket(self._server.socket, server_side=True)
        self.env = {
            "KUBERNETES_SERVICE_HOST": "127.0.0.1",
            "KUBERNETES_SERVICE_PORT": str(self._server.server_address[1]),
        }
        self._thread = threading.Thread(target=self._server.serve_forever, args=(0.01,))
        self._thread.start()

    def volume(self, account: str, pod: str, node: str) -> Path:
        """Creates the projected volume with the token of a pod."""
        path = self._directory / f"api-{pod}"
        path.mkdir(exist_ok=True)
        made_by = {"pod-name": [pod], "node-name": [node]}
        extra = {f"authentication.kubernetes.io/{key}": value for key, value in made_by.items()}
        self._users[f"token-of-{pod}"] = {"username": ACCOUNT + account, "extra": extra}
        (path / "token").write_text(f"token-of-{pod}")
        (path / "ca.crt").write_bytes((self._directory / "ca.pem").read_bytes())
        return path

    def _answer(
        self, method: str, path: str, body: dict[str, Any] | None, user: dict[str, Any]
    ) -> dict[str, Any]:
        if path.startswith("/api/v1/nodes/"):
            if body is not None:
                merged = self.node["annotations"] | body["metadata"]["annotations"]
                self.node["annotations"] = {
                    key: merged[key] for key in merged if merged[key] is not None
                }
            return {"metadata": self.node}
        name, _, part = urlsplit(path).path.removeprefix(GROUP).strip("/").partition("/")
        if body is not None:
            kubernetes_validate.validate(body, "1.34", strict=True)
        if method == "POST":
            assert body is not None
            name = f"{body['metadata'].pop('generateName')}{len(self.requests)}"
            made = {"metadata": {"name": name}, "spec": body["spec"] | user, "status": {}}
            self.requests[name] = {key: body[key] for key in ("apiVersion", "kind")} | made
        elif method == "PUT":
            assert body is not None
            assert user["username"] == ACCOUNT + "signer"
            field = {"approval": "conditions", "status": "certificate"}[part]
            self.requests[name]["status"][field] = body["status"][field]
        elif not name:
            fields = ("metadata", "spec", "status")
            found = [{key: each[key] for key in fields} for each in self.requests.values()]
            return {"items": copy.deepcopy(found)}
        return copy.deepcopy(self.requests[name])

    def close(self) -> None:
        """Stops the server thread."""
        self._server.shutdown()
        self._server.server_close()
        self._thread.join()
