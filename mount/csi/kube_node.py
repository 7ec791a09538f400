"""Reads and annotates this machine's Node object in the Kubernetes API.

Invariant: an annotation that someone else has set is never changed or removed.
"""

import http.client
import json
import os
import ssl
from pathlib import Path
from typing import Any

ZONE = "topology.kubernetes.io/zone"
# The chart's admission policy permits only these three annotations.
HOLDS = ("karpenter.sh/do-not-disrupt", "cluster-autoscaler.kubernetes.io/scale-down-disabled")
OWN_HOLDS = "ckptfs.io/holds"  # lists those that ckptfs has set
TIMEOUT_S = 10.0


class KubeNode:
    """The node *name*. The directory *account* has `token` and `ca.crt`. All methods raise OSError."""

    def __init__(self, name: str, account: Path) -> None:
        self._name = name
        self._account = account

    def zone(self) -> str:
        """Returns the node's availability zone, or ""."""
        return str(self._call("GET")["metadata"].get("labels", {}).get(ZONE, ""))

    def set_hold(self, is_held: bool) -> None:
        """Forbids autoscalers to remove the node, or permits it again."""
        metadata = self._call("GET")["metadata"]
        present = metadata.get("annotations", {})
        own = [key for key in HOLDS if key in present.get(OWN_HOLDS, "").split(",")]
        wanted: dict[str, str | None] = dict.fromkeys([*own, OWN_HOLDS])
        if is_held:
            own = [key for key in HOLDS if key in own or key not in present]
            wanted = {**dict.fromkeys(own, "true"), OWN_HOLDS: ",".join(own)}
        if any(present.get(key) != value for key, value in wanted.items()):
            # With the version, the patch fails if someone else has changed the node meanwhile.
            changes = {"resourceVersion": metadata["resourceVersion"], "annotations": wanted}
            self._call("PATCH", json.dumps({"metadata": changes}))

    def _call(self, method: str, body: str | None = None) -> Any:
        connection = http.client.HTTPSConnection(
            os.environ["KUBERNETES_SERVICE_HOST"],
            int(os.environ["KUBERNETES_SERVICE_PORT"]),
            timeout=TIMEOUT_S,
            context=ssl.create_default_context(cafile=self._account / "ca.crt"),
        )
        token = (self._account / "token").read_text().strip()  # the kubelet replaces it
        headers = {
            "Authorization": f"Bearer {token}",
            "Content-Type": "application/merge-patch+json",
        }
        try:
            connection.request(method, f"/api/v1/nodes/{self._name}", body, headers)
            reply = connection.getresponse()
            text = reply.read().decode()
            if reply.status != http.HTTPStatus.OK:
                raise OSError(f"{method} of node {self._name}: status {reply.status}: {text[:500]}")
            return json.loads(text)
        except (http.client.HTTPException, ValueError) as error:
            raise OSError(f"{method} of node {self._name}: {error!r}") from error
        finally:
            connection.close()
