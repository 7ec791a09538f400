"""Describes the problems of a cluster node for the status and the log."""

import contextlib
import logging
import math
import os
import time
from collections.abc import Container

from fs.fuse.exits import process_of
from mount.config.settings import Settings, wants_tls
from mount.node.cluster.joining import ClusterAccess
from mount.node.cluster.names import ClusterNames
from mount.node.kernel import Kernel
from mount.protocol.answers import MAX_LISTED
from mount.protocol.permissions import caller
from mount.system.mounts import describe_process
from replicator.cluster.etcd_space import REMEDY, EtcdSpace
from replicator.cluster.joining import describe_old_nodes
from replicator.cluster.transport.link import Credentials
from replicator.cluster.transport.tls import InvalidCertificates, TlsContexts

log = logging.getLogger("ckptfs.cluster")

EXPIRY_WARNING_S = 14 * 86400.0


class NodeHealth:
    """The state of etcd, of the rules and of this node's certificate."""

    def __init__(
        self,
        settings: Settings,
        access: ClusterAccess,
        names: ClusterNames,
        etcd_space: EtcdSpace,
        kernel: Kernel,
    ) -> None:
        self._settings = settings
        self._kernel = kernel
        self._logged: set[int] = set()
        self._rules = access.rules
        self._membership = names.membership
        self._names = names
        self._etcd_space = etcd_space
        self._runs_etcd = names.runs_etcd
        self._certificate = _check_certificate(access.credentials, access.identity.node)

    def etcd_state(self) -> str:
        """Returns the state of etcd: "reachable", "unreachable" or "full" (it refuses changes)."""
        if self._etcd_space.status is not None and self._etcd_space.status.is_full:
            return "full"
        return "unreachable" if self._names.lacks_etcd else "reachable"

    def why_waiting(self) -> str:
        """Says why etcd delays uploads; "" if it does not."""
        state = self.etcd_state()
        if state == "reachable":
            return ""
        problem = "out of space" if state == "full" else "unreachable"
        return f"waits for etcd, which is {problem} and keeps the order of uploads"

    def waits(self) -> list[str]:
        """Says for what calls wait."""
        membership = self._membership
        if self._names.lacks_etcd:
            if membership.expires:
                whose = "etcd"
                remedy = "check this node's network and the members of etcd (docs/operations.md#etcd-is-down)"
            else:
                whose = "the job's etcd"
                remedy = (
                    "check whether a node is stopped or unreachable; if one is dead, send the job SIGTERM, "
                    "and this node uploads its copies"
                )
            return [
                f"{whose} has not answered for {membership.outage_s:.0f} s, so calls wait: {remedy}"
            ]
        silent_s = membership.silent_s()
        lines = [
            f"node {name} has been silent for {silent_s[name]:.0f} s, so transfers wait: if it is dead, "
            "wait for the scheduler to notice, or cancel the job if it has no spare node"
            for name in sorted(silent_s)
        ]
        if not lines and not membership.expires:
            lines += (
                f"node {name} does not answer this node, so transfers wait: check the network between them"
                for name in self._names.peers.failures()
            )
        return lines[:MAX_LISTED]

    def waiting_processes(self) -> list[str]:
        """Says which processes wait for etcd, and since when. Users see only their own."""
        user, lines = caller.get(), []
        for pid, waited_s in self._waiting_s().items():
            with contextlib.suppress(OSError):  # it has ended
                if user.is_manager or os.stat(f"/proc/{pid}").st_uid == user.uid:
                    lines.append(
                        f"{describe_process(str(pid))} has waited for etcd for {waited_s:.0f} s"
                    )
        return lines[:MAX_LISTED]

    def log_waiting(self) -> None:
        """Logs the processes that have begun to wait for etcd."""
        waiting = self._waiting_s().keys()
        for pid in sorted(waiting - self._logged)[:MAX_LISTED]:
            log.warning("%s waits for etcd", describe_process(str(pid)))
        self._logged = set(waiting)

    def _waiting_s(self) -> dict[int, float]:
        """Returns the wait of each process, the longest first."""
        threads = self._kernel.waiting_s() if self._names.lacks_etcd else {}
        waits: dict[int, float] = {}
        for thread, waited_s in sorted(threads.items(), key=lambda item: -item[1]):
            if pid := process_of(thread):
                waits.setdefault(pid, waited_s)
        return waits

    def copy_errors(self, holders: Container[str] | None = None) -> list[str]:
        """Describes failing copies between nodes. *holders*: the sources to report; by default all members."""
        return [
            f"node {name} cannot copy files from node {holder}: {reason}"
            for name, record in sorted(self._membership.members.items())
            for holder, reason in sorted(record.unreachable.items())
            if holder in (self._membership.members if holders is None else holders)
        ][:MAX_LISTED]

    def warnings(self) -> list[str]:
        """Returns problems that the operator should fix, each with its cause and remedy."""
        found = self._rules.warnings(with_paths=caller.get().is_manager, inherits=self._runs_etcd)
        if problem := describe_old_nodes(self._membership.members, self._settings.node):
            found.append(problem)
        if problem := self._membership.why_replaced():
            found.append(problem)
        user = caller.get()
        found += self._names.fences.warnings(None if user.is_manager else user.uid)[:MAX_LISTED]
        if self.etcd_state() == "full":
            found.append(f"etcd is out of space, so all changes but deletions fail: {REMEDY}")
        if not wants_tls(self._settings.cluster):
            found.append(
                "etcd is used without TLS: everybody who can reach its port can change all files; use etcds:// "
                "(docs/security.md)"
            )
        expires_s, problem = self._certificate
        if problem:
            found.append(problem)
        elif expires_s - time.time() < EXPIRY_WARNING_S:
            when = time.strftime("%Y-%m-%d %H:%M", time.localtime(expires_s))
            found.append(
                f"{self._settings.tls}: this certificate expires on {when}, and other nodes will reject it: "
                "replace it, then run `ckptfs restart`"
            )
        return found


def _check_certificate(credentials: Credentials, node: str) -> tuple[float, str]:
    """Returns when the certificate expires, and why it is invalid ("" if it is valid)."""
    if isinstance(credentials, TlsContexts):
        try:
            return credentials.check(node), ""
        except InvalidCertificates as error:  # it expired after the mount: keep serving files
            return math.inf, str(error)
    return math.inf, ""
