"""The guard: a process that uploads and unmounts if `ckptfs run` itself is killed."""

import contextlib
import sys
import time

from fs.errors import CkptfsError
from mount.config import active
from mount.config.patience import patience_of
from mount.protocol.calls import ask_within
from mount.protocol.client import CLIENT_S
from mount.protocol.requests import (
    DrainRequest,
    NodesRequest,
)
from mount.run.node.unmounting import EXIT_S, erase_if_uploaded, unmount
from mount.run.uploading.drain import POLL_S
from mount.run.uploading.upload_wait import NoOtherNodes, UploadWait
from mount.system.kept_code import keep_code
from mount.system.run_dir import RunDir


def _drain_orphan(run: RunDir, wait: UploadWait) -> None:
    """Passes this node's files on to the store, or to the nodes that stay."""
    while True:
        with contextlib.suppress(CkptfsError):
            answer = ask_within(run, DrainRequest(CLIENT_S), EXIT_S)
            states = {report.state for report in answer.unsaved}
            if not answer.timed_out or states == {"writing"}:
                return
        with contextlib.suppress(CkptfsError):
            nodes = ask_within(run, NodesRequest(), CLIENT_S).status
            if nodes.get("lost_nodes") and nodes["etcd"] == "unreachable":
                return  # only `ckptfs run` recovers a quorum
        if wait.is_over():
            return
        time.sleep(POLL_S)


def main() -> int:
    """Ends the mount that the first argument names, after `ckptfs run` was killed."""
    keep_code()
    run = RunDir(sys.argv[1])
    try:
        settings = active.read(run).settings
        if run.is_live() and (settings.durable or settings.cluster):
            patience = patience_of(settings, active.given_keys(run), is_job=True)
            _drain_orphan(run, UploadWait(run, patience.umount_drain_s, NoOtherNodes()))
        unmount(run)
        erase_if_uploaded(run)
    except CkptfsError:
        return 1
    return 0
