"""Relays the problems that `ckptfs status` shows into the output of a job.

Invariants:
- It runs in a thread, so a silent worker or store delays neither signals nor the end of the job.
- Each node watches its own mount. The first that records a problem in etcd prints it, because the store may be the
  problem. Without etcd, each node prints.
"""

import contextlib
import hashlib
import os
import threading
import time
from collections.abc import Collection

from fs import presence
from fs.errors import CkptfsError
from mount.cli.status import report_of
from mount.console.output import say_error, say_warnings
from mount.protocol.calls import ask_within
from mount.protocol.requests import JobEndRequest
from mount.run.node.places import state_directory
from mount.run.node.processes import is_terminated
from mount.run.output.bulletin import Bulletin
from mount.run.output.kept_log import KeptLog
from mount.run.output.problems import REPEAT_S, ProblemNews, problems_in
from mount.run.scheduler.allocation import time_limit_s
from mount.run.uploading.upload_forecast import UploadForecast
from mount.system.run_dir import RunDir

# each status asks the elected node, so all nodes but the first look less often
FIRST_NODE_POLL_S, POLL_S, CONFIRM_S = 4.0, 10.0, 3.0
ETCD_S, LAST_LOOK_S, HURRIED_LOOK_S = 3.0, 15.0, 0.5


class Relay:
    """Watches the mount *run*. *is_first*: on the first node of the job, or its only one."""

    def __init__(self, run: RunDir, log: KeptLog, *, is_first: bool) -> None:
        self._run = run
        self._log = log
        self._is_first = is_first
        self._bulletin = Bulletin(run, is_first=is_first)
        self._news = ProblemNews()
        self._forecast = UploadForecast(time_limit_s(os.environ))
        self._is_ending = False
        self._has_trouble = False
        self._stop = threading.Event()
        self._thread = threading.Thread(target=self._watch, name="relay", daemon=True)

    def start(self) -> None:
        """Call it after the start of the command: a process with threads must not fork."""
        self._thread.start()
        self._bulletin.start()

    def note_ending(self) -> None:
        """Notes that the command has ended on this node."""
        self._is_ending = True

    def finish(
        self, *, has_failed: bool, is_hurried: bool = False, is_uploaded: bool = False
    ) -> None:
        """Prints the last news, and keeps the log after trouble. *has_failed*: files are not uploaded."""
        self._stop.set()
        if self._thread.is_alive():
            self._thread.join(HURRIED_LOOK_S if is_hurried else LAST_LOOK_S)
        self._bulletin.finish(LAST_LOOK_S if is_uploaded else 0, is_uploaded=is_uploaded)
        if not (self._has_trouble or (has_failed and self._is_first)):
            return
        if place := self._log.keep():
            say_error(f"the log stays in {place}")
        elif has_failed:
            say_error(f"the log stays only on this node, in {self._run.log}")

    def note_exit(self, lost_nodes: set[str]) -> None:
        """Notes that the commands of all other nodes have ended, and that this node has unmounted."""
        self._bulletin.note_exit(lost_nodes)

    def _watch(self) -> None:
        poll_s, is_last = FIRST_NODE_POLL_S if self._is_first else POLL_S, False
        while not is_last:
            is_last = self._stop.wait(CONFIRM_S if self._news.unconfirmed else poll_s)
            with contextlib.suppress(CkptfsError, OSError):
                if is_terminated() and not self._is_ending:
                    # SIGKILL may come before the command ends, so rules delay no upload any more
                    ask_within(self._run, JobEndRequest("hurry"), LAST_LOOK_S)
            with contextlib.suppress(CkptfsError, OSError):
                self._look(is_last=is_last)

    def _look(self, *, is_last: bool) -> None:
        report = report_of(self._run)
        is_elected = "cluster" in report and (report["cluster"] or {}).get(
            "is_publishing_node", True
        )
        if self._is_first and not self._is_ending and report.get("durable"):
            self._forecast.note(report["durable"], time.time())
            say_warnings(self._forecast.take_warnings())
        if is_last:  # only events: the end of the job says what is left to upload
            report = {"state": report["state"], "warnings": report.get("warnings", [])}
        problems = problems_in(report, is_ending=self._is_ending)
        self._bulletin.update(problems, is_elected=is_elected)
        if not (news := self._news.take(problems, time.monotonic(), is_last=is_last)):
            return
        taken = _taken_by_others(self._run, news)
        lines = [text for kind, text in news.items() if kind not in taken]
        # the elected node logs the errors of uploads and recoveries, whichever node prints them
        if lines or (report.get("cluster") or {}).get("is_publishing_node"):
            self._has_trouble = True
            for line in lines:
                say_error(f"warning: {line}")
            self._log.begin(lines)  # the job may be killed before its end


def _taken_by_others(run: RunDir, kinds: Collection[str]) -> set[str]:
    """Records in the job's etcd that this node prints some problems. Returns those that another node has recorded."""
    taken: set[str] = set()
    if not presence.exists(state_directory(run)):
        return taken  # no cluster
    import trio  # these are slow to import

    from mount.forming.state.state_dir import StateDir
    from replicator.cluster.etcd import Etcd, Txn
    from replicator.cluster.schema import prefix_of

    async def record() -> None:
        state = StateDir(state_directory(run))
        config = state.config()
        etcd = Etcd([config.address.endpoint], prefix_of("_printed"), certificates=state.tls)
        with trio.move_on_after(ETCD_S):
            lease, node = await etcd.grant(REPEAT_S), config.node.encode()
            for kind in kinds:
                key = hashlib.sha256(ascii(kind).encode()).hexdigest().encode()
                await etcd.txn(Txn().require_absent(key).put(key, node, lease))
                if (await etcd.get(key))[0].value not in (node, None):
                    taken.add(kind)

    with contextlib.suppress(CkptfsError, OSError):
        trio.run(record)
    return taken
