"""DNS for StatefulSets and Jobs: HOSTNAME.SERVICE.NAMESPACE.svc.cluster.local. Runs in the pki directory."""

import json
import socket
import ssl
import struct
import sys
import urllib.request

ADDRESS = sys.argv[1]
TLS = ssl.create_default_context(cafile="ca.pem")
TLS.load_cert_chain("admin.pem", "admin.key")


def pod_address(labels: list[str]) -> str | None:
    if labels[3:] != ["svc", "cluster", "local"]:
        return None
    url = f"https://{ADDRESS}/api/v1/namespaces/{labels[2]}/pods"
    try:
        with urllib.request.urlopen(url, context=TLS, timeout=5) as reply:
            pods = json.load(reply)["items"]
    except OSError:
        return None
    for pod in pods:
        has_name = [pod["spec"].get("hostname"), pod["spec"].get("subdomain")] == labels[:2]
        if has_name and pod["status"]["phase"] in ("Pending", "Running"):
            return pod["status"].get("podIP")
    return None


server = socket.socket(type=socket.SOCK_DGRAM)
server.bind((ADDRESS, 53))
while True:
    query, client = server.recvfrom(4096)
    labels, at = [], 12
    while length := query[at]:
        labels.append(query[at + 1 : at + 1 + length].decode())
        at += 1 + length
    address, record = pod_address(labels), b""
    if address and query[at + 1 : at + 3] == b"\0\1":  # type A
        record = struct.pack("!HHHIH", 0xC00C, 1, 1, 5, 4) + socket.inet_aton(address)
    header = struct.pack("!5H", 0x8580 if address else 0x8583, 1, bool(record), 0, 0)
    server.sendto(query[:2] + header + query[12 : at + 5] + record, client)
