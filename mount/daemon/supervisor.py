"""The supervisor: owns the mount, starts workers and replaces them.

    kernel <-- /dev/fuse --> worker        (and a standby worker, forked from it before it opened the database)
                  |
       also open in the supervisor

Invariants:
- The mount survives the death of a worker, because the supervisor keeps the device open. The next worker answers the
  requests that are still open (fs.fuse.session), so applications see no error.
- A worker whose event loop hangs is killed. If no worker starts for some time, calls on open files fail with EIO, and
  the others wait (mount.daemon.supervision.waiting_room).
- With `ckptfs csi`, the mount survives the supervisor too (mount.daemon.supervision.store_link). So does that of a
  job (mount.daemon.supervision.standby).
- A job's supervisor obeys no signal of the scheduler, and gives a worker any time to start.
- The port for other nodes stays open between two workers, so a refused connection shows that the mount has ended.
- If the node's cluster has lost its store, the mount stays, and calls wait until the node has joined the next one
  (mount.cli.rejoin).
- Before the supervisor exits, the files that have no other copy go to the local disk (mount.leftovers.reboots).
- Two workers never serve at the same time: a worker opens the database only after the previous one has exited.
- On a restart, the worker stops only after its successor has checked that it can take over. The old standby stays
  until the successor serves, and takes over if the successor fails.

The supervisor uses only the standard library, one thread and one epoll, to keep it simple and to give it no reason to
crash.
"""

import contextlib
import errno
import json
import logging
import math
import os
import resource
import select
import signal
import sys
import time
from pathlib import Path
from typing import Any

from fs.errors import STORE_LOST
from fs.fuse.takeover import may_lose_write
from fs.syscalls import libc
from mount.daemon.supervision.agent_process import AgentProcess
from mount.daemon.supervision.leftovers import LeftoverCare
from mount.daemon.supervision.rejoin_process import RejoinProcess
from mount.daemon.supervision.restarts import Restarts
from mount.daemon.supervision.shutdown import Shutdown
from mount.daemon.supervision.signals import (
    DISCONNECT_SIGNAL,
    SHUTDOWN_SIGNAL,
    STOP_SIGNALS,
    JobSignals,
    SignalPipe,
)
from mount.daemon.supervision.standby import StandbySupervisor, await_takeover
from mount.daemon.supervision.start_report import StartReport
from mount.daemon.supervision.store_link import StoreLink
from mount.daemon.supervision.systemd import Notifier
from mount.daemon.supervision.waiting_room import WaitingRoom
from mount.daemon.supervision.worker_pool import WorkerPool
from mount.daemon.supervision.worker_process import Worker
from mount.monitoring import log_format
from mount.system import arena, disk_copy, fuse_device, mounts, small_files

log = logging.getLogger("ckptfs.supervisor")

PR_SET_CHILD_SUBREAPER = 36
TICK_S = 0.5
START_TIMEOUT_S = 120.0  # a new mount checks every backing file
READ_AHEAD_KIB = 4096
TAKEOVER_TIMEOUT_S = 20.0
LEAVE_TIMEOUT_S = 2.0  # to notify other nodes; otherwise they notice when the lease expires
RETRY_DELAYS_S = (0.0, 0.1, 0.5, 1.0, 2.0, 5.0)


class StartRefused(Exception):
    """The mount cannot start; the text says why. *code*: see fs.errors.CodedError."""

    def __init__(self, why: str, code: str = "") -> None:
        super().__init__(why)
        self.code = code


class Supervisor:
    """Supervises one mount. *settings*: the arguments that mount.lifecycle creates."""

    def __init__(self, settings: dict[str, Any]) -> None:
        self.run_dir = Path(settings["run_dir"])
        self.name, self.target = self.run_dir.name, settings["mountpoint"]
        self.epoll = select.epoll()
        self.systemd = Notifier(enabled=settings["foreground"])
        self.start_report = StartReport(settings["ready_fd"], self.systemd)
        self.restarts = Restarts(self.run_dir, settings["worker"]["settings"])
        self.is_job: bool = settings.get("is_job", False)
        # see mount.config.patience
        self.is_patient: bool = settings.get("is_patient", False)
        self.spares_paused: bool = settings.get("spares_paused", False)
        self.inherited: dict[str, Any] | None = settings.get("inherited")
        self.standby = StandbySupervisor(settings)
        self.pool = WorkerPool(settings, self.restarts, self.epoll, self.standby.alive_fd)
        self.agent = AgentProcess(settings, self.standby.alive_fd)
        self.store = StoreLink(self.run_dir)
        self.is_kept: bool = settings.get("is_kept", False)  # continues the mount in the store
        self.shutdown = Shutdown(self.run_dir, self.target, self.systemd, self.store)
        self.leftovers = LeftoverCare(self.run_dir, self.config)
        self.signals = JobSignals() if self.is_job else SignalPipe()
        self.was_signalled = False  # with SIGTERM or SIGINT
        self.device_fd = -1
        self.device_number = ""  # of the filesystem
        self.port_fd: int | None = None
        self.waiting_room: WaitingRoom | None = None  # while no worker reads the device
        self.rejoin: RejoinProcess | None = None
        self.loss = ""  # why the node has left its cluster, until a worker serves the next one
        self.problem = ""  # why commands get no answer
        self.lane = ""
        self.mounted = False  # and answering requests
        self.is_state_saved = True
        self.worker_deaths = 0
        self.failures = 0  # since a worker last served
        self.retry_at_s: float | None = None
        self.dead_since_s: float | None = None
        self.last_pong_s = 0.0
        self.start_deadline_s: float | None = None

    @property
    def config(self) -> dict[str, Any]:
        """The user's settings."""
        return self.restarts.config

    # start

    def run(self) -> int:
        """Mounts, serves until unmounted, and returns the exit status."""
        soft, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
        if soft != hard:
            resource.setrlimit(resource.RLIMIT_NOFILE, (hard, hard))
        libc.prctl(PR_SET_CHILD_SUBREAPER, 1)
        self.epoll.register(self.signals.fd, select.EPOLLIN)
        if self.inherited is not None:
            return self._continue_mount(self.inherited)
        if self.start_report.ready_fd is not None:
            self.epoll.register(self.start_report.ready_fd, select.EPOLLIN)
        try:
            worker = self.pool.active = self.pool.spawn(is_first=True)
            standby = worker.fork_standby()
            self._start_agent(worker)
            if self.is_kept:
                self.device_fd = self.store.take()
            self._open(worker, fresh=not self.is_kept)
            self._wait_opened(worker)
            if not self.is_kept:
                self.device_fd = fuse_device.open_and_mount(
                    self.name,
                    self.target,
                    read_only=self.config["read_only"],
                    noexec=self.config["noexec"],
                )
            if (info := mounts.info_at(self.target)) is not None:
                self.device_number = info.device
        except (StartRefused, OSError) as error:
            self.start_report.fail(_error_text(error), getattr(error, "code", ""))
            self.pool.kill_all()
            return 1
        self.pool.set_standby(standby)
        self.epoll.register(self.device_fd, 0)  # errors only
        worker.send({"type": "serve"}, self.device_fd)
        self.start_deadline_s = self._deadline_s(TAKEOVER_TIMEOUT_S)
        return self._loop()

    def _continue_mount(self, inherited: dict[str, Any]) -> int:
        log.warning("the supervisor has died; its standby takes over")
        self.device_fd, self.port_fd = inherited["device_fd"], inherited.get("port_fd")
        self.device_number, self.lane = inherited["device"], inherited["lane"]
        self.worker_deaths, self.mounted = inherited["worker_deaths"] + 1, True
        self.epoll.register(self.device_fd, 0)
        self.dead_since_s = now_s = time.monotonic()
        self.agent.tick(now_s)
        self._take_over(now_s)
        self._save_state()
        return self._loop()

    def _keep_standby(self) -> None:
        """Gives a job's supervisor a standby, from the confirmation of the mount until its end."""
        if self.shutdown.is_detached or self.start_report.ready_fd is not None:
            self.standby.stop()
        elif self.pool.active and self.pool.active.serving and not self.standby.is_running:
            fds = {"device_fd": self.device_fd, "control_fd": self.pool.control.fileno()}
            if self.port_fd is not None:
                fds["port_fd"] = self.port_fd
            state = {
                "device": self.device_number,
                "lane": self.lane,
                "worker_deaths": self.worker_deaths,
            }
            self.standby.start(self.config, fds, state)

    def _deadline_s(self, timeout_s: float) -> float:
        """Returns the deadline for a worker that starts. It may be waiting for the store or etcd."""
        return math.inf if self.is_patient else time.monotonic() + timeout_s

    def _open(self, worker: Worker, *, fresh: bool) -> None:
        message = {"type": "open", "fresh": fresh, "keeps_port": not self.store.exists()}
        worker.send(message, *([] if self.port_fd is None else [self.port_fd]))

    def _keep_port(self, opened: dict[str, Any]) -> None:
        if self.port_fd is not None:
            os.close(self.port_fd)
        self.port_fd = opened.get("fd")

    def _start_agent(self, worker: Worker) -> None:
        """On a node that runs its own etcd, waits until workers can use it. Raises StartRefused, OSError.

        *worker* imports its modules meanwhile, and its messages wait.
        """
        if self.agent.is_wanted:
            agent = self.agent.start(is_first=True)
            self.epoll.unregister(worker.link)
            self.epoll.register(agent.link, select.EPOLLIN)
            self._wait_opened(agent)
            self.epoll.unregister(agent.link)
            self.epoll.register(worker.link, select.EPOLLIN)

    def _wait_opened(self, worker: Worker) -> None:
        """Waits until the worker has checked the database. Nothing is mounted before that. Raises StartRefused."""
        deadline_s = self._deadline_s(START_TIMEOUT_S)
        while time.monotonic() < deadline_s:
            for fd, _ in self.epoll.poll(TICK_S):
                if fd == self.start_report.ready_fd or (
                    fd == self.signals.fd and self.signals.read() & STOP_SIGNALS
                ):
                    raise StartRefused("interrupted")
                if fd != worker.link.fileno():
                    continue
                messages = worker.receive()
                if messages is None:
                    raise StartRefused(
                        f"the worker exited during start-up; see {self.run_dir / 'log'}"
                    )
                for message in messages:
                    if message["type"] == "failed":
                        raise StartRefused(message["error"], message.get("code", ""))
                    if message["type"] == "opened":
                        self._keep_port(message)
                        return
                    if message["type"] == "opening":
                        deadline_s = self._deadline_s(START_TIMEOUT_S)
                        self.start_report.extend(START_TIMEOUT_S)
        raise StartRefused(f"the worker did not answer within {START_TIMEOUT_S:.0f} s")

    def _save_state(self) -> None:
        state = {
            "name": self.name,
            "mountpoint": self.target,
            "arena": str(self.run_dir / "arena"),
            "device": self.device_number,
            "lane": self.lane,
            "supervisor_pid": os.getpid(),
            "worker_pid": self.pool.active.pid
            if self.pool.active and self.pool.active.serving
            else None,
            "standby_pid": self.pool.standby.pid
            if self.pool.standby and self.pool.standby.ready
            else None,
            "worker_restarts": self.worker_deaths,
            "ended_restarts": self.restarts.ended,
            "restart_error": self.restarts.error,
            "problem": self.problem,
        }
        try:
            small_files.replace_text(self.run_dir / "state.json", json.dumps(state))
            self.is_state_saved = True
        except OSError as error:
            if self.is_state_saved:
                log.error("cannot write state.json: %s; trying again", _error_text(error))
            self.is_state_saved = False

    # loop

    def _loop(self) -> int:
        next_tick_s = time.monotonic() + TICK_S
        while True:
            for fd, events in self.epoll.poll(TICK_S):
                if fd == self.device_fd:
                    if events & (select.EPOLLERR | select.EPOLLHUP):
                        if not self._begin_last_drain(is_unmounted=True):
                            return self._finish()
                    elif self.waiting_room is not None and not self.waiting_room.read_requests():
                        return self._finish()
                elif fd == self.signals.fd:
                    self._handle_signals(self.signals.read())
                elif fd == self.start_report.ready_fd:
                    if not self.start_report.read_confirmation():
                        self.mounted = False
                        self.shutdown.detach(self.config["stop_grace_s"])
                elif not self._read_link(fd):
                    return self._finish()
            if self.is_job:
                self._keep_standby()
            now_s = time.monotonic()
            if now_s < next_tick_s:
                continue
            if now_s > next_tick_s + 2 * TICK_S:
                self.last_pong_s = now_s  # the supervisor itself was suspended
            next_tick_s = now_s + TICK_S
            if self.systemd.is_watched:
                self.systemd.notify("WATCHDOG=1")
            self._tick(now_s)
            limit_s = self.config["give_up_s"] + self.config["umount_drain_s"]
            if self.is_job and self._dead_s(now_s) > limit_s:
                # The job waits while this process lives. A dead mount keeps its writes from the directory below.
                log.error("cannot start a worker; the mount ends, and its files stay in RAM")
                self.standby.stop()
                self.pool.kill_all()
                return 1
            self.agent.tick(now_s)
            has_ended = self.shutdown.is_detached or self.shutdown.is_in_last_drain
            if self.agent.loss and (has_ended or self.shutdown.is_draining or not self.mounted):
                return self._end_without_store()
            if self.agent.loss:
                self._leave_cluster()
            if self.mounted and not (has_ended or self.shutdown.is_handed_over):
                self.store.give(self.device_fd)
            goes_on = self.shutdown.tick(now_s, self.pool.active, self.config["stop_grace_s"])
            if not (goes_on or self._begin_last_drain(is_unmounted=False)):
                return self._finish()

    def _begin_last_drain(self, *, is_unmounted: bool) -> bool:
        """Returns whether the supervisor stays for it. A job uploads its last files itself."""
        if (
            self.shutdown.is_in_last_drain
            or self.is_job
            or not (self.mounted and self._has_copies())
        ):
            return False
        self.epoll.unregister(self.device_fd)
        return self.shutdown.begin_last_drain(self.pool.active, is_unmounted=is_unmounted)

    def _read_link(self, fd: int) -> bool:
        """Reads messages of a worker. Returns False if the mount has ended."""
        for worker in (self.pool.active, self.pool.standby, self.pool.successor):
            if worker is None or worker.link.fileno() != fd:
                continue
            messages = worker.receive()
            for message in messages or []:
                if message.get("is_last") and self.shutdown.is_in_last_drain:
                    return False
                self._handle_message(worker, message)
            if messages is None and worker is self.pool.active:
                return self._worker_died(worker)
            if messages is None and worker is self.pool.successor:
                self.pool.drop(worker)
                self.pool.successor = None
                self._end_restart(self._why_failed(worker))
            elif messages is None:
                log.warning("the standby worker exited")
                self.pool.drop(worker)
                self.pool.standby = None
                self._save_state()
            break
        return True

    def _handle_message(self, worker: Worker, message: dict[str, Any]) -> None:
        kind = message["type"]
        if kind == "pong":
            self.last_pong_s = time.monotonic()
        elif kind == "opened":
            self._keep_port(message)
            if self.waiting_room is not None:
                self._close_waiting_room()
                worker.send({"type": "serve"}, self.device_fd)
        elif kind == "standby":
            worker.set_ready(message["pid"])
            if worker is self.pool.standby:
                self._save_state()
        elif kind == "serving" and worker is self.pool.active:
            self._on_serving(worker, message)
        elif kind == "drained" and worker is self.pool.active and self.shutdown.is_draining:
            # a job may save once more before it exits
            self.shutdown.unmount(even_if_busy=False)
        elif kind == "opening" and worker is self.pool.active:
            self.start_deadline_s = self._deadline_s(START_TIMEOUT_S)
            self.start_report.extend(START_TIMEOUT_S)
        elif kind == "failed":
            log.error("worker %d failed to start: %s", worker.pid, message["error"])
            worker.error = message["error"]

    def _on_serving(self, worker: Worker, message: dict[str, Any]) -> None:
        worker.serving = True
        self.standby.stop()  # the next one gets the settings and the port of this worker
        self.lane = message["lane"]
        self.start_deadline_s = self.dead_since_s = None
        self.failures = 0
        may_have_copy = not self.is_job or os.path.exists(self.run_dir / disk_copy.MARK)
        if (self.loss or not self.mounted) and may_have_copy:
            self.leftovers.note_serving()
        if self.loss:
            log.warning("this node has joined the cluster that has the store now; calls go on")
        self.loss = self.problem = ""
        self.last_pong_s = time.monotonic()
        if not self.mounted:
            if self.config["require_passthrough"] and self.lane == "plain":
                self.start_report.fail(f"passthrough is required, but {message['why_plain']}")
                self.shutdown.abort(TAKEOVER_TIMEOUT_S)
                return
            # Without passthrough, the I/O path depends on the process: direct with the library, otherwise plain.
            how = f"no passthrough: {message['why_plain']}" if self.lane == "plain" else self.lane
            log.info("mounted %s on %s (%s)", self.name, self.target, how)
            # without root or sysfs, reads through the worker are slower
            with contextlib.suppress(OSError):
                mounts.set_read_ahead(self.target, READ_AHEAD_KIB)
            self.mounted = not self.shutdown.is_detached  # otherwise interrupted
        self.pool.ensure_standby()
        if self._is_successor_taking_over():
            self._end_restart("")
        self._save_state()
        self.start_report.reply({"lane": self.lane})
        self.systemd.notify("READY=1", f"STATUS=mounted on {self.target} (I/O path: {self.lane})")
        self.shutdown.drain(self.pool.active)

    # replacing workers

    def _worker_died(self, worker: Worker) -> bool:
        """Lets the next worker take over. Returns False if the mount itself has ended."""
        self.pool.drop(worker)
        self.pool.active = None
        poll = select.poll()
        poll.register(self.device_fd, 0)
        if self.shutdown.is_in_last_drain:
            log.warning("the worker has died during the last uploads")
            return False
        if poll.poll(0):
            return False
        if not self.mounted:
            why = worker.error or f"the worker died during start-up; see {self.run_dir / 'log'}"
            self.start_report.fail(why)
            self.shutdown.unmount()
            return True
        if self._is_successor_taking_over():
            self.pool.fall_back()
            self._end_restart(self._why_failed(worker))
        self.worker_deaths += 1
        self.failures += 1
        now_s = time.monotonic()
        self.dead_since_s = self.dead_since_s or now_s
        delay_s = _retry_delay_s(self.failures)
        self.retry_at_s = now_s + delay_s
        is_planned = self.pool.successor is not None and self.pool.successor.ready
        level = logging.INFO if is_planned else logging.WARNING
        log.log(level, "worker %d exited; another one takes over", worker.pid)
        if delay_s == 0:
            self._take_over(now_s)
        self._save_state()
        return True

    def _take_over(self, now_s: float) -> None:
        worker = self.pool.promote()
        if worker is None:
            self.failures += 1
            self.retry_at_s = now_s + RETRY_DELAYS_S[-1]
            return
        self.retry_at_s = None
        self.start_deadline_s = self._deadline_s(
            START_TIMEOUT_S if self.loss else TAKEOVER_TIMEOUT_S
        )
        self._open(worker, fresh=False)
        if self.waiting_room is None:  # otherwise when the worker has opened the database
            worker.send({"type": "serve"}, self.device_fd)

    def _tick(self, now_s: float) -> None:
        self.pool.reap_orphans()
        if not self.is_state_saved:
            self._save_state()
        worker = self.pool.active
        if self.rejoin is not None:
            if (settings := self.rejoin.tick(now_s)) is not None:
                self.rejoin, self.restarts.config = None, settings
                self.agent.begin_again(settings, now_s)
                self.retry_at_s = now_s
        elif worker is None:
            is_due = self.retry_at_s is not None and now_s >= self.retry_at_s
            if is_due and not self.agent.is_starting:
                self._take_over(now_s)
        elif self.start_deadline_s is not None:
            if now_s > self.start_deadline_s:
                log.error("worker %d did not start in time; killing it", worker.pid)
                worker.kill()
        else:
            self._check_alive(worker, now_s)
        self._tend_waiting_room(now_s)

    def _tend_waiting_room(self, now_s: float) -> None:
        """Lets calls wait there if no worker will answer soon, and tells commands and the log why."""
        is_late = self._dead_s(now_s) > self.config["give_up_s"]
        if self.waiting_room is None and self.pool.active is None and (self.loss or is_late):
            code, limit_s = errno.EIO, 0.0 if self._is_given("give_up_s") else math.inf
            if self.loss:
                is_limited = self._is_given("read_timeout_s")
                code, limit_s = (
                    errno.ESTALE,
                    self.config["read_timeout_s"] if is_limited else math.inf,
                )
            mount = self.device_fd, self.epoll, self.run_dir, self.target
            self.waiting_room = WaitingRoom(*mount, code, limit_s)
        if self.waiting_room is not None:
            self.waiting_room.end_waits()
            self._note_problem(self.waiting_room.describe())

    def _note_problem(self, calls: str) -> None:
        log_path = self.run_dir / "log"
        why = f"cannot start a worker; see {log_path}"
        if self.loss:
            reason = self.rejoin and self.rejoin.reason
            why = f"{self.loss}; {reason or f'this node joins the next cluster; see {log_path}'}"
        if (problem := f"{calls}: {why}") != self.problem:
            log.error("%s", problem)
            self.problem = problem
            self.systemd.notify(f"STATUS={problem}")
            self._save_state()

    def _close_waiting_room(self) -> None:
        if self.waiting_room is not None:
            self.waiting_room.close()
        self.waiting_room = None

    def _dead_s(self, now_s: float) -> float:
        """Returns for how long no worker could start; 0 while one runs."""
        if self.pool.active is None and self.is_patient:
            # only the delays between failed starts count, and no time of a pause
            return sum(map(_retry_delay_s, range(1, self.failures)))
        return 0.0 if self.pool.active else now_s - (self.dead_since_s or now_s)

    def _check_alive(self, worker: Worker, now_s: float) -> None:
        if self.spares_paused and now_s - self.last_pong_s > 2 * TICK_S and self._is_paused(worker):
            self.last_pong_s = now_s
        silent_s = now_s - self.last_pong_s
        if silent_s > self.config["hang_timeout_s"]:
            log.error("worker %d has not answered for %.1f s; killing it", worker.pid, silent_s)
            worker.kill()
            return
        worker.send({"type": "ping"})
        if self.pool.successor is not None and self.pool.successor.ready:
            worker.kill()
        else:
            self.pool.ensure_standby()

    def _is_paused(self, worker: Worker) -> bool:
        """Returns whether waiting for a silent worker is better than replacing it."""
        if worker.is_in_filesystem():
            return True  # the next worker would wait there too, and three deaths fail a request
        return worker.is_stopped() and may_lose_write(self.run_dir / "index")

    # restarts on request

    def _begin_restart(self) -> None:
        if self.loss:
            self._end_restart(self.problem)
            return
        self.restarts.begin()
        self.pool.replace_successor()
        if self.pool.successor is None:
            self._end_restart(f"cannot start a process; see {self.run_dir / 'log'}")

    def _is_successor_taking_over(self) -> bool:
        return self.restarts.is_running and self.pool.successor is None

    def _why_failed(self, worker: Worker) -> str:
        return worker.error or f"the new worker exited; see {self.run_dir / 'log'}"

    def _end_restart(self, error: str) -> None:
        """Reports the result to `ckptfs restart`."""
        self.restarts.end(error)
        self.pool.drop_fallback()
        self._save_state()

    # signals and exit

    def _handle_signals(self, numbers: set[int]) -> None:
        if signal.SIGHUP in numbers and not self.shutdown.is_in_last_drain:
            self._begin_restart()
        if DISCONNECT_SIGNAL in numbers:
            self.shutdown.disconnect()
        if numbers & {*STOP_SIGNALS, SHUTDOWN_SIGNAL}:
            is_second = self.was_signalled and bool(numbers & STOP_SIGNALS)
            self.was_signalled |= bool(numbers & STOP_SIGNALS)
            worker, grace_s = self.pool.active, self.config["stop_grace_s"]
            if is_second:
                self.shutdown.limit_uploads(worker, 0.0)
            may_drain = self.mounted and not self.loss
            if is_second or not (may_drain and (self._has_copies() or self.store.is_needed)):
                self.shutdown.detach(grace_s)
            elif not self.shutdown.is_draining:
                self.shutdown.begin_drain(worker, grace_s, is_given=self._is_given("stop_grace_s"))

    def _is_given(self, key: str) -> bool:
        """Returns whether the user has set a key (mount.config.active)."""
        try:
            return key in json.loads((self.run_dir / "config.json").read_bytes())["origins"]
        except OSError, ValueError:
            return False

    def _has_copies(self) -> bool:
        """Returns whether files are copied elsewhere, which a worker should complete before it stops."""
        return bool(self.config["cluster"] or self.config["durable"])

    def _leave_cluster(self) -> None:
        """Ends the workers of a cluster that has lost its store, and begins to look for the next one."""
        self.loss, self.agent.loss = self.agent.loss, ""
        self._note_problem("calls wait")  # first, so that no command asks the next cluster instead
        self.pool.kill_all()
        if self.restarts.is_running:
            self._end_restart(self.problem)
        self._keep_port({})
        self.rejoin, self.retry_at_s = RejoinProcess(self.name), None
        self._save_state()
        self._tick(time.monotonic())

    def _end_without_store(self) -> int:
        """Ends a mount that is starting or stopping, and whose cluster has lost its store."""
        self.start_report.fail(self.agent.loss, STORE_LOST)
        self.pool.kill_all()
        # its files stay for the next mount
        self.mounted |= self.shutdown.is_draining or self.shutdown.is_in_last_drain
        return self._finish()

    def _finish(self) -> int:
        self.standby.stop()
        if self.rejoin is not None:
            self.rejoin.stop()
        if self.shutdown.is_handed_over:
            self._close_waiting_room()
        is_leaving = self._has_copies() and not self.shutdown.is_handed_over
        if self.pool.active is not None and self.pool.active.serving and is_leaving:
            self.pool.active.leave(LEAVE_TIMEOUT_S)
        self.pool.kill_all()
        self.start_report.reply({"error": "unmounted before it was ready"})
        for name in ("control.sock", "state.json"):
            (self.run_dir / name).unlink(missing_ok=True)
        os.close(self.device_fd)
        self.store.close()
        if self.shutdown.is_handed_over:
            log.info("%s stays mounted for the next daemon", self.target)
        else:
            fuse_device.clear_dead(self.target)
            log.info("unmounted %s", self.target)
        return 0 if self.mounted else 1


def _retry_delay_s(failures: int) -> float:
    return RETRY_DELAYS_S[min(failures, len(RETRY_DELAYS_S)) - 1]


def _error_text(error: Exception) -> str:
    if isinstance(error, OSError) and error.filename:
        return f"{error.filename}: {error.strerror}"
    return str(error)


def main() -> int:
    """Runs the supervisor. The first argument contains its settings as JSON; it logs to stderr."""
    settings = json.loads(sys.argv[1])
    log_format.configure(settings["worker"]["settings"], "supervisor")
    if "inherited" in settings:
        await_takeover(settings["inherited"])
    supervisor = Supervisor(settings)
    try:
        status = supervisor.run()
    except Exception:
        if supervisor.standby.is_running:
            log.exception("supervisor crashed")
            os._exit(1)  # the node stays a member of etcd
        log.exception(
            "supervisor crashed; the mount has ended, but its files are kept: mount it again"
        )
        return 1
    finally:
        supervisor.agent.stop()
        if settings["is_new"] and not supervisor.mounted:
            arena.remove_all(supervisor.run_dir, keep_log=True)
    # pods still use a mount whose new daemon has failed to start
    if not (supervisor.is_job or (supervisor.is_kept and not supervisor.mounted)):
        supervisor.leftovers.save(supervisor.shutdown.waits_for_disk)
    return status
