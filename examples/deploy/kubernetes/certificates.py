#!/usr/bin/env python3
"""Requests certificates in pods, and signs them in one pod, the signer.

    certificates.py request API TLS        writes ca.pem, node.pem and node.key to the directory TLS
    certificates.py sign API AUTHORITY     runs in the signer; the directory AUTHORITY contains ca.pem and ca.key

The directory API contains `token` and `ca.crt` of the pod's service account. A request is a CertificateSigningRequest,
in which Kubernetes records the pod and its node. The signer puts the recorded name into the certificate, not the
requested one, so a pod cannot get a certificate for another node.
"""

import base64
import http.client
import json
import os
import ssl
import subprocess
import sys
import tempfile
import time
import urllib.error
import urllib.parse
import urllib.request
from pathlib import Path
from typing import Any

SIGNER = "ckptfs.io/node"
ACCOUNTS = "system:serviceaccount:ckptfs:"
VALIDITY_DAYS = 3650
POLL_S = 1.0
TIMEOUT_S = 10.0
TYPE = {"apiVersion": "certificates.k8s.io/v1", "kind": "CertificateSigningRequest"}
CERTIFICATE_END = "-----END CERTIFICATE-----\n"


def call(api: Path, method: str, path: str = "", body: dict[str, Any] | None = None) -> Any:
    """Sends a request about CertificateSigningRequests to Kubernetes, and returns the object in the reply."""
    host, port = os.environ["KUBERNETES_SERVICE_HOST"], os.environ["KUBERNETES_SERVICE_PORT"]
    host = f"[{host}]" if ":" in host else host
    group = "apis/certificates.k8s.io/v1/certificatesigningrequests"
    request = urllib.request.Request(
        f"https://{host}:{port}/{group}{path}",
        method=method,
        data=None if body is None else json.dumps(body).encode(),
        headers={
            "Authorization": f"Bearer {(api / 'token').read_text().strip()}",
            "Content-Type": "application/json",
        },
    )
    context = ssl.create_default_context(cafile=str(api / "ca.crt"))
    try:
        with urllib.request.urlopen(request, timeout=TIMEOUT_S, context=context) as reply:
            return json.load(reply)
    except urllib.error.HTTPError as error:
        raise OSError(f"{method} {group}{path}: {error}: {error.read(1000)!r}") from None


def run_openssl(*arguments: str | Path) -> bytes:
    """Runs openssl and returns its output. Raises ValueError with its error message."""
    done = subprocess.run(["openssl", *arguments], capture_output=True, check=False, umask=0o077)
    if done.returncode:
        raise ValueError(f"openssl {arguments[0]}: {done.stderr.decode(errors='replace').strip()}")
    return done.stdout


def conditions(request: dict[str, Any]) -> dict[str, str]:
    """Returns the decisions about a request ("Approved" or "Denied") with their messages."""
    found = request.get("status", {}).get("conditions", [])
    return {each["type"]: each.get("message", "") for each in found}


def request_certificate(api: Path, tls: Path) -> None:
    """Creates a private key, and waits until the signer has signed a certificate for it."""
    key = ("-newkey", "ec", "-pkeyopt", "ec_paramgen_curve:P-256", "-nodes")
    signing_request = run_openssl("req", *key, "-subj", "/CN=ckptfs", "-keyout", tls / "node.key")
    request = TYPE | {
        "metadata": {"generateName": "ckptfs-"},
        "spec": {
            "request": base64.b64encode(signing_request).decode(),
            "signerName": SIGNER,
            "usages": ["digital signature", "client auth", "server auth"],
        },
    }
    request = call(api, "POST", body=request)
    name = request["metadata"]["name"]
    print(f"waiting for the signer: kubectl get csr {name}", flush=True)
    while "certificate" not in request.get("status", {}):
        if "Denied" in conditions(request):
            sys.exit(f"certificate request {name} denied: {conditions(request)['Denied']}")
        time.sleep(POLL_S)
        request = call(api, "GET", f"/{name}")
    certificate, authority, _ = (
        base64.b64decode(request["status"]["certificate"]).decode().split(CERTIFICATE_END)
    )
    (tls / "node.pem").write_text(certificate + CERTIFICATE_END)
    (tls / "ca.pem").write_text(authority + CERTIFICATE_END)


def name_of(request: dict[str, Any]) -> str:
    """Returns the name for the certificate of the pod that sent a request. Raises ValueError if it must not get one."""
    account = request["spec"].get("username", "")
    made_by = request["spec"].get("extra", {})
    try:
        if account == ACCOUNTS + "ckptfs":
            return str(made_by["authentication.kubernetes.io/node-name"][0])
        if account == ACCOUNTS + "etcd":
            return f"{made_by['authentication.kubernetes.io/pod-name'][0]}.etcd.ckptfs.svc"
    except KeyError as error:
        raise ValueError(
            f"the request does not contain {error}: this needs Kubernetes 1.30 or later"
        ) from None
    raise ValueError(f"{account!r} is neither the service account of ckptfs nor that of etcd")


def sign(authority: Path, request: dict[str, Any], name: str) -> bytes:
    """Returns a certificate for *name* and the key of the request, followed by the certificate of the authority."""
    with tempfile.TemporaryDirectory() as directory:
        pem, extensions = Path(directory, "request"), Path(directory, "extensions")
        pem.write_bytes(base64.b64decode(request["spec"]["request"]))
        extensions.write_text(f"subjectAltName=DNS:{name}\n")
        signer = ("-CA", authority / "ca.pem", "-CAkey", authority / "ca.key")
        serial = ("-set_serial", f"0x{os.urandom(16).hex()}", "-days", str(VALIDITY_DAYS))
        subject = ("-subj", f"/CN={name}", "-extfile", extensions)
        certificate = run_openssl("x509", "-req", "-in", pem, *signer, *serial, *subject)
    return certificate + run_openssl("x509", "-in", authority / "ca.pem")


def answer(api: Path, authority: Path, request: dict[str, Any]) -> None:
    """Approves and signs a request, or denies it."""
    try:
        name = name_of(request)
        certificate = sign(authority, request, name)
        decision = {"type": "Approved", "reason": "KnownPod", "message": f"for {name}"}
    except ValueError as error:
        certificate = b""
        decision = {"type": "Denied", "reason": "Refused", "message": str(error)}
    path = f"/{request['metadata']['name']}"
    print(f"{path[1:]}: {decision['type']}: {decision['message']}", flush=True)
    if "Approved" not in conditions(request):
        request["status"] = {"conditions": [decision | {"status": "True"}]}
        request = call(api, "PUT", f"{path}/approval", request)
    if certificate:
        request["status"]["certificate"] = base64.b64encode(certificate).decode()
        call(api, "PUT", f"{path}/status", request)


def answer_requests(api: Path, authority: Path) -> None:
    """Answers requests until the process is stopped. Retries those that fail, without delaying others."""
    query = urllib.parse.urlencode({"fieldSelector": f"spec.signerName={SIGNER}"})
    requests: list[dict[str, Any]] = []
    while True:
        try:
            if not requests:
                time.sleep(POLL_S)
                requests = call(api, "GET", f"?{query}")["items"]
                continue
            request = TYPE | requests.pop()  # objects in a list lack kind and apiVersion
            if "certificate" not in request.get("status", {}) and "Denied" not in conditions(
                request
            ):
                answer(api, authority, request)
        except (OSError, http.client.HTTPException) as error:
            print(f"cannot answer a request, retrying: {error}", file=sys.stderr, flush=True)


if __name__ == "__main__":
    {"request": request_certificate, "sign": answer_requests}[sys.argv[1]](*map(Path, sys.argv[2:]))
