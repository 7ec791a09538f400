"""Imitations on loopback of the services that hand out keys, and of an empty bucket that checks them."""

import json
import re
import sys
import threading
import time
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path

ROLE = "arn:aws:iam::123456789012:role/training"
SECRET = "very-private"
_ROLES = "/latest/meta-data/iam/security-credentials/"
_PROGRAM = "import sys, urllib.request as r; print(r.urlopen(sys.argv[1]).read().decode())"


def _error(code: str) -> str:
    return f"<Error><Code>{code}</Code><Message>a message</Message></Error>"


class KeyServices:
    """One server for a container's endpoint, an instance's metadata, STS, single sign-on and S3.

    `key`: the access key that the sources hand out, for `lifetime_s`. `status`: of their answers; 0 closes the
    connection. `expired`: the keys that S3 refuses. `signers`: those of its requests.
    """

    def __init__(self) -> None:
        self.key, self.lifetime_s, self.status, self.asked = "FIRST", 3600.0, 200, 0
        self.expired: set[str] = set()
        self.signers: list[str] = []
        answer = self._answer

        class Handler(BaseHTTPRequestHandler):
            def serve(self) -> None:
                self.rfile.read(int(self.headers.get("Content-Length", 0)))
                status, text = answer(self.path, self.headers.get("Authorization", ""))
                if status:
                    self.send_response(status)
                    self.send_header("Content-Length", str(len(text)))
                    self.send_header("ETag", '"e"')
                    self.end_headers()
                    self.wfile.write(b"" if self.command == "HEAD" else text.encode())

            do_GET = do_PUT = do_POST = do_HEAD = serve  # noqa: N815

            def log_message(self, *_: object) -> None:
                pass

        self._server = ThreadingHTTPServer(("127.0.0.1", 0), Handler)
        self.url = f"http://127.0.0.1:{self._server.server_port}"
        threading.Thread(target=self._server.serve_forever, args=[0.01], daemon=True).start()

    def close(self) -> None:
        self._server.shutdown()
        self._server.server_close()

    def _answer(self, path: str, authorization: str) -> tuple[int, str]:
        if path.startswith("/bucket"):
            self.signers += re.findall(r"Credential=(\w+)/", authorization)
            is_expired = self.signers[-1] in self.expired
            return (400, _error("ExpiredToken")) if is_expired else (200, "<ListBucketResult/>")
        self.asked += 1
        if self.status != 200:
            code = "AccessDenied" if self.status < 500 else "ServiceUnavailable"
            return self.status, f"<ErrorResponse>{_error(code)}</ErrorResponse>"
        end_s = time.time() + self.lifetime_s
        end = time.strftime("%Y-%m-%dT%H:%M:%SZ", time.gmtime(end_s))
        keys = {"AccessKeyId": self.key, "SecretAccessKey": SECRET, "SessionToken": SECRET}
        if path == "/":  # STS; botocore picks the result of its action
            fields = "".join(f"<{k}>{v}</{k}>" for k, v in (keys | {"Expiration": end}).items())
            results = "AssumeRoleResult", "AssumeRoleWithWebIdentityResult"
            text = "".join(f"<{one}><Credentials>{fields}</Credentials></{one}>" for one in results)
            return 200, f"<Response>{text}</Response>"
        if path.startswith("/federation/"):
            named = {name[0].lower() + name[1:]: value for name, value in keys.items()}
            return 200, json.dumps({"roleCredentials": named | {"expiration": int(end_s * 1000)}})
        if path in ("/latest/api/token", _ROLES):
            return 200, "word"
        return 200, json.dumps(keys | {"Version": 1, "Token": SECRET, "Expiration": end})

    def variables(self, source: str, home: Path) -> dict[str, str]:
        """Returns the environment of a machine with one source of keys, and writes its files."""
        config, profile = home / "config", ""
        variables = {
            "AWS_EC2_METADATA_DISABLED": "true",
            "AWS_ENDPOINT_URL": self.url,
            "AWS_DEFAULT_REGION": "us-east-1",
            "AWS_CONFIG_FILE": str(config),
            "AWS_SHARED_CREDENTIALS_FILE": str(home / "credentials"),
            "BOTO_CONFIG": str(home / "boto"),
            "no_proxy": "127.0.0.1",
        }
        if source == "variables":
            variables |= {"AWS_ACCESS_KEY_ID": self.key, "AWS_SECRET_ACCESS_KEY": SECRET}
        elif source == "file":
            write_keys(home / "credentials", self.key)
        elif source == "container":
            variables["AWS_CONTAINER_CREDENTIALS_FULL_URI"] = f"{self.url}/keys"
        elif source == "instance":  # only in a network namespace that has nothing but loopback
            variables["AWS_EC2_METADATA_SERVICE_ENDPOINT"] = self.url
            variables["AWS_EC2_METADATA_DISABLED"] = "false"
        elif source == "process":
            profile = f'credential_process = {sys.executable} -IS -c "{_PROGRAM}" {self.url}/keys'
        elif source == "web identity":
            (home / "token").write_text("a token")
            variables |= {"AWS_WEB_IDENTITY_TOKEN_FILE": str(home / "token"), "AWS_ROLE_ARN": ROLE}
        elif source == "role":
            write_keys(home / "credentials", "USER", "user")
            profile = f"role_arn = {ROLE}\nsource_profile = user"
        elif source == "sso":
            profile = "sso_start_url = start\nsso_region = us-east-1\nsso_role_name = r\nsso_account_id = 1"
        config.write_text(f"[default]\n{profile}\n")
        return variables


def write_keys(file: Path, key: str, profile: str = "default") -> None:
    file.write_text(f"[{profile}]\naws_access_key_id = {key}\naws_secret_access_key = {SECRET}\n")
