"""The supervisor: owns the mount, starts workers and replaces them.

    kernel <-- /dev/fuse --> worker        (and a standby worker, forked from it before it opened the database)
                  |
       also open in the supervisor

Invariants:
- The mount survives the death of a worker, because the supervisor keeps the device open. The next worker answers the
  requests that are still open (fs.fuse.session), so applications see no error.
- A worker whose event loop hangs is killed. If no worker starts for some time, requests fail with EIO instead of
  hanging forever.
- Two workers never serve at the same time: a worker opens the database only after the previous one has exited.
- On a restart, the worker stops only after its successor has checked that it can take over. The old standby stays
  until the successor serves, and takes over if the successor fails.

The supervisor uses only the standard library, one thread and one epoll, to keep it simple and to give it no reason to
crash.
"""

from __future__ import annotations

import contextlib
import errno
import json
import logging
import os
import resource
import select
import signal
import socket
import sys
import threading
import time
from pathlib import Path
from typing import Any

from fs.fuse import protocol
from fs.fuse.syscalls import libc
from fs.fuse.takeover import abandon_requests
from mount.daemon.systemd import Notifier
from mount.daemon.worker_process import RELOAD_FILE, Worker
from mount.monitoring import log_format
from mount.system import arena, fuse_device, mounts, small_files
from mount.system.unix_socket import short_address

log = logging.getLogger("ckptfs.supervisor")

PR_SET_CHILD_SUBREAPER = 36
TICK_S = 0.5
START_TIMEOUT_S = 120.0  # a new mount checks every backing file
READ_AHEAD_KIB = 4096
TAKEOVER_TIMEOUT_S = 20.0
LEAVE_TIMEOUT_S = 2.0  # to notify other nodes; otherwise they notice when the lease expires
RETRY_DELAYS_S = (0.0, 0.1, 0.5, 1.0, 2.0, 5.0)
DRAIN_MARGIN_S = 0.5  # end of the grace period, for the worker to report
DRAIN_AGAIN_S = 1.0  # while the mount is still in use: when to drain newly written files
MIN_DETACHED_S = 1.0  # after the unmount, for processes that still have files open


class StartRefused(Exception):
    """The mount cannot start; the text says why."""


class Supervisor:
    """Supervises one mount. *settings*: the arguments that mount.lifecycle creates."""

    def __init__(self, settings: dict[str, Any]) -> None:
        self.settings = settings
        self.config = settings["worker"]["settings"]  # the user's settings
        self.run_dir = Path(settings["run_dir"])
        self.name, self.target = self.run_dir.name, settings["mountpoint"]
        self.epoll = select.epoll()
        self.control = self._listen()
        self.wakeup, wake = os.pipe2(os.O_NONBLOCK | os.O_CLOEXEC)
        signal.set_wakeup_fd(wake, warn_on_full_buffer=False)
        self.device_fd = -1
        self.lane = ""
        self.worker: Worker | None = None
        self.standby: Worker | None = None
        self.restarts = 0
        self.is_state_saved = True
        self.failures = 0  # since a worker last served
        self.retry_at_s: float | None = None
        self.dead_since_s: float | None = None
        self.refusing = False  # no worker for a long time: answer EIO
        self.last_pong_s = 0.0
        self.start_deadline_s: float | None = None
        self.successor: Worker | None = None  # started by a restart, and not taking over yet
        self.fallback: Worker | None = None  # the old standby, while the successor takes over
        self.config_before: dict[str, Any] | None = None  # set during a restart
        self.ended_restarts = 0
        self.restart_error = ""  # of the last one
        self.cannot_spawn = False  # the last attempt failed
        self.grace_until_s: float | None = None  # after a stop signal: drain until then
        self.drain_again_s: float | None = None  # the mount is still in use
        self.stop_until_s: float | None = None  # unmounted, but maybe still in use
        self.ready_fd: int | None = settings["ready_fd"]
        self.mounted = False  # and answering requests
        self.systemd = Notifier(enabled=settings["foreground"])

    def _listen(self) -> socket.socket:
        path = self.run_dir / "control.sock"
        path.unlink(missing_ok=True)
        control = socket.socket(socket.AF_UNIX, socket.SOCK_STREAM)
        with short_address(path) as address:
            control.bind(address)
        # the directory's mode restricts access, and the worker checks each user's permissions
        path.chmod(0o666)
        control.listen(64)
        control.setblocking(False)
        return control

    # start

    def run(self) -> int:
        """Mounts, serves until unmounted, and returns the exit status."""
        for number in (signal.SIGTERM, signal.SIGINT, signal.SIGHUP, signal.SIGCHLD):
            signal.signal(number, lambda *_: None)  # arrives through the wakeup pipe
        # also delivers signals that arrived since `ckptfs mount` started
        signal.pthread_sigmask(signal.SIG_UNBLOCK, (signal.SIGTERM, signal.SIGINT))
        soft, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
        if soft != hard:
            resource.setrlimit(resource.RLIMIT_NOFILE, (hard, hard))
        libc.prctl(PR_SET_CHILD_SUBREAPER, 1)
        self.epoll.register(self.wakeup, select.EPOLLIN)
        if self.ready_fd is not None:
            self.epoll.register(self.ready_fd, select.EPOLLIN)
        try:
            worker = self.worker = self._spawn()
            standby = worker.fork_standby()
            worker.send({"type": "open", "fresh": True})
            self._wait_opened(worker)
            self.device_fd = fuse_device.open_and_mount(
                self.name,
                self.target,
                read_only=self.config["read_only"],
                noexec=self.config["noexec"],
            )
        except (StartRefused, OSError) as error:
            self._fail_start(_error_text(error))
            self._kill_workers()
            return 1
        self._set_standby(standby)
        self.epoll.register(self.device_fd, 0)  # errors only
        worker.send({"type": "serve"}, self.device_fd)
        self.start_deadline_s = time.monotonic() + TAKEOVER_TIMEOUT_S
        return self._loop()

    def _wait_opened(self, worker: Worker) -> None:
        """Waits until the worker has checked the database. Nothing is mounted before that. Raises StartRefused."""
        deadline_s = time.monotonic() + START_TIMEOUT_S
        while time.monotonic() < deadline_s:
            for fd, _ in self.epoll.poll(TICK_S):
                if fd == self.ready_fd or (
                    fd == self.wakeup and _stop_wanted(self._read_signals())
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
                        raise StartRefused(message["error"])
                    if message["type"] == "opened":
                        return
                    if message["type"] == "opening":
                        deadline_s = time.monotonic() + START_TIMEOUT_S
                        self._extend_start()
        raise StartRefused(f"the worker did not answer within {START_TIMEOUT_S:.0f} s")

    def _extend_start(self) -> None:
        """Extends the start timeouts of systemd and of `ckptfs mount`."""
        self.systemd.notify(
            f"EXTEND_TIMEOUT_USEC={round(START_TIMEOUT_S * 1e6)}", "STATUS=starting"
        )
        if self.ready_fd is not None:
            with contextlib.suppress(BrokenPipeError):
                os.write(self.ready_fd, b"\n")

    def _fail_start(self, why: str) -> None:
        log.error("not mounted: %s", why)
        self.systemd.notify(f"STATUS=not mounted: {why}")
        self._reply_to_command({"error": why})

    def _reply_to_command(self, message: dict[str, Any]) -> None:
        if self.ready_fd is not None:
            with contextlib.suppress(BrokenPipeError):
                os.write(self.ready_fd, json.dumps(message).encode())

    def _check_confirmation(self) -> None:
        """Unmounts unless `ckptfs mount` has confirmed the mount. If it has not, it was interrupted or killed."""
        assert self.ready_fd is not None
        answer = b""
        with contextlib.suppress(ConnectionResetError):
            answer = os.read(self.ready_fd, 1)
        os.close(self.ready_fd)
        self.ready_fd = None
        if not answer:
            self.mounted = False
            self._detach()

    def _spawn(self) -> Worker:
        arguments = self.settings["worker"] | {"is_first": self.device_fd < 0}
        worker = Worker.start(self.settings["worker_argv"], arguments, self.control)
        self.epoll.register(worker.link, select.EPOLLIN)
        return worker

    def _set_standby(self, standby: Worker) -> None:
        self.standby = standby
        self.epoll.register(standby.link, select.EPOLLIN)

    def _try_spawn(self) -> Worker | None:
        """Like `_spawn`, but returns None if the system cannot start a process. `_tick` tries again."""
        try:
            worker = self._spawn()
        except OSError as error:
            if not self.cannot_spawn:
                log.error("cannot start a worker: %s; trying again until one starts", error)
            self.cannot_spawn = True
            return None
        self.cannot_spawn = False
        return worker

    def _save_state(self) -> None:
        state = {
            "name": self.name,
            "mountpoint": self.target,
            "arena": str(self.run_dir / "arena"),
            "lane": self.lane,
            "supervisor_pid": os.getpid(),
            "worker_pid": self.worker.pid if self.worker and self.worker.serving else None,
            "standby_pid": self.standby.pid if self.standby and self.standby.ready else None,
            "worker_restarts": self.restarts,
            "ended_restarts": self.ended_restarts,
            "restart_error": self.restart_error,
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
                    if events & (select.EPOLLERR | select.EPOLLHUP) or not self._refuse_requests():
                        return self._finish()
                elif fd == self.wakeup:
                    self._handle_signals(self._read_signals())
                elif fd == self.ready_fd:
                    self._check_confirmation()
                elif not self._read_link(fd):
                    return self._finish()
            now_s = time.monotonic()
            if now_s < next_tick_s:
                continue
            if now_s > next_tick_s + 2 * TICK_S:
                self.last_pong_s = now_s  # the supervisor itself was suspended
            next_tick_s = now_s + TICK_S
            if self.systemd.is_watched:
                self.systemd.notify("WATCHDOG=1")
            self._tick(now_s)
            if self.drain_again_s is not None and now_s > self.drain_again_s:
                self.drain_again_s = None
                self._drain()
            if self.grace_until_s is not None and now_s > self.grace_until_s:
                self._detach()
            if self.stop_until_s is not None and now_s > self.stop_until_s:
                log.warning(
                    "the mount is still in use at the end of the grace period; processes that use it now get errors"
                )
                return self._finish()

    def _read_link(self, fd: int) -> bool:
        """Reads messages of a worker. Returns False if the mount has ended."""
        for worker in (self.worker, self.standby, self.successor):
            if worker is None or worker.link.fileno() != fd:
                continue
            messages = worker.receive()
            for message in messages or []:
                self._handle_message(worker, message)
            if messages is None and worker is self.worker:
                return self._worker_died(worker)
            if messages is None and worker is self.successor:
                self._drop(worker)
                self.successor = None
                self._end_restart(self._why_failed(worker))
            elif messages is None:
                log.warning("the standby worker exited")
                self._drop(worker)
                self.standby = None
                self._save_state()
            break
        return True

    def _handle_message(self, worker: Worker, message: dict[str, Any]) -> None:
        kind = message["type"]
        if kind == "pong":
            self.last_pong_s = time.monotonic()
        elif kind == "standby":
            worker.set_ready(message["pid"])
            if worker is self.standby:
                self._save_state()
        elif kind == "serving" and worker is self.worker:
            self._on_serving(worker, message)
        elif kind == "drained" and worker is self.worker and self.grace_until_s is not None:
            self._unmount(even_if_busy=False)  # a job may save once more before it exits
        elif kind == "opening" and worker is self.worker:
            self.start_deadline_s = time.monotonic() + START_TIMEOUT_S
            self._extend_start()
        elif kind == "failed":
            log.error("worker %d failed to start: %s", worker.pid, message["error"])
            worker.error = message["error"]

    def _on_serving(self, worker: Worker, message: dict[str, Any]) -> None:
        worker.serving = True
        self.lane = message["lane"]
        self.start_deadline_s = self.dead_since_s = None
        self.failures = 0
        self.last_pong_s = time.monotonic()
        if not self.mounted:
            if self.config["require_passthrough"] and self.lane == "plain":
                self._fail_start(f"passthrough is required, but {message['why_plain']}")
                self.stop_until_s = time.monotonic() + TAKEOVER_TIMEOUT_S
                self._unmount()
                return
            why = f": {message['why_plain']}" if self.lane == "plain" else ""
            log.info("mounted %s on %s (%s lane%s)", self.name, self.target, self.lane, why)
            # without root or sysfs, reads through the worker are slower
            with contextlib.suppress(OSError):
                mounts.set_read_ahead(self.target, READ_AHEAD_KIB)
            self.mounted = self.stop_until_s is None  # otherwise interrupted
        if self.standby is None:
            self.standby = self._try_spawn()
        if self._is_successor_taking_over():
            self._end_restart("")
        self._save_state()
        self._reply_to_command({"lane": self.lane})
        self.systemd.notify("READY=1", f"STATUS=mounted on {self.target} ({self.lane} lane)")
        self._drain()

    # replacing workers

    def _drop(self, worker: Worker) -> None:
        with contextlib.suppress(OSError, ValueError):
            self.epoll.unregister(worker.link)
        worker.close()

    def _worker_died(self, worker: Worker) -> bool:
        """Lets the next worker take over. Returns False if the mount itself has ended."""
        self._drop(worker)
        self.worker = None
        poll = select.poll()
        poll.register(self.device_fd, 0)
        if poll.poll(0):
            return False
        if not self.mounted:
            why = worker.error or f"the worker died during start-up; see {self.run_dir / 'log'}"
            self._fail_start(why)
            self._unmount()
            return True
        if self._is_successor_taking_over():
            self._fall_back()
            self._end_restart(self._why_failed(worker))
        self.restarts += 1
        self.failures += 1
        now_s = time.monotonic()
        self.dead_since_s = self.dead_since_s or now_s
        delay_s = RETRY_DELAYS_S[min(self.failures - 1, len(RETRY_DELAYS_S) - 1)]
        self.retry_at_s = now_s + delay_s
        log.warning("worker %d exited; another one takes over", worker.pid)
        if delay_s == 0:
            self._take_over(now_s)
        self._save_state()
        return True

    def _take_over(self, now_s: float) -> None:
        if self.successor is not None and self.successor.ready:
            if self.standby is not None:
                self.epoll.unregister(self.standby.link)
            self._drop_fallback()
            self.fallback, self.standby, self.successor = self.standby, self.successor, None
        worker = self.standby or self._try_spawn()
        if worker is None:
            self.retry_at_s = now_s + RETRY_DELAYS_S[-1]
            return
        self.retry_at_s = None
        self._stop_refusing()
        self.worker = worker
        self._set_standby(worker.fork_standby())
        self.start_deadline_s = now_s + TAKEOVER_TIMEOUT_S
        worker.send({"type": "open", "fresh": False})
        worker.send({"type": "serve"}, self.device_fd)

    def _tick(self, now_s: float) -> None:
        if not self.is_state_saved:
            self._save_state()
        worker = self.worker
        if worker is None:
            if self.retry_at_s is not None and now_s >= self.retry_at_s:
                self._take_over(now_s)
        elif self.start_deadline_s is not None:
            if now_s > self.start_deadline_s:
                log.error("worker %d did not start in time; killing it", worker.pid)
                worker.kill()
        else:
            self._check_alive(worker, now_s)
        dead_s = now_s - (self.dead_since_s or now_s)
        if self.worker is None and not self.refusing and dead_s > self.config["give_up_s"]:
            self._begin_refusing()

    def _check_alive(self, worker: Worker, now_s: float) -> None:
        silent_s = now_s - self.last_pong_s
        if silent_s > self.config["hang_timeout_s"]:
            log.error("worker %d has not answered for %.1f s; killing it", worker.pid, silent_s)
            worker.kill()
            return
        worker.send({"type": "ping"})
        if self.successor is not None and self.successor.ready:
            worker.kill()
        elif self.standby is None:
            self.standby = self._try_spawn()

    # restarts on request

    def _begin_restart(self) -> None:
        log.info("restarting the worker on request")
        self.config_before = self.config_before or self.config
        self._reload()
        if self.successor is not None:
            self._drop(self.successor)  # it may run the previous version
        self.successor = self._try_spawn()
        if self.successor is None:
            self._end_restart(f"cannot start a process; see {self.run_dir / 'log'}")

    def _is_successor_taking_over(self) -> bool:
        return self.config_before is not None and self.successor is None

    def _why_failed(self, worker: Worker) -> str:
        return worker.error or f"the new worker exited; see {self.run_dir / 'log'}"

    def _fall_back(self) -> None:
        """Replaces the standby that the failed successor has forked by the old one."""
        if self.standby is not None:
            self._drop(self.standby)
        self.standby = None
        if self.fallback is not None:
            self._set_standby(self.fallback)
        self.fallback = None

    def _drop_fallback(self) -> None:
        if self.fallback is not None:
            self.fallback.close()
        self.fallback = None

    def _end_restart(self, error: str) -> None:
        """Reports the result to `ckptfs restart`. After an *error*, later workers get the previous settings."""
        if error and self.config_before is not None:
            log.error("not restarted: %s", error)
            self.config = self.settings["worker"]["settings"] = self.config_before
            log_format.configure(self.config, "supervisor")
        self._drop_fallback()
        self.config_before = None
        self.ended_restarts += 1
        self.restart_error = error
        self._save_state()

    # without a worker

    def _begin_refusing(self) -> None:
        log.error("cannot start a worker; requests fail with EIO until one starts")
        self.refusing = True
        with contextlib.suppress(OSError):
            os.write(self.device_fd, protocol.resend_notification())
        for unique in abandon_requests(self.run_dir / "index"):  # Linux before 6.9 resends none
            self._refuse(unique)
        self.epoll.modify(self.device_fd, select.EPOLLIN)

    def _stop_refusing(self) -> None:
        if self.refusing:
            self.refusing = False
            self.epoll.modify(self.device_fd, 0)

    def _refuse_requests(self) -> bool:
        buffer = bytearray(protocol.READ_BUFFER_BYTES)
        while self.refusing:
            try:
                os.readv(self.device_fd, [buffer])
            except BlockingIOError:
                return True
            except OSError as error:
                if error.errno == errno.ENODEV:
                    return False
                continue
            _, opcode, unique, _ = protocol.REQUEST_HEADER.unpack_from(buffer)
            if opcode not in protocol.IGNORED:
                self._refuse(unique)
        return True

    def _refuse(self, unique: int) -> None:
        with contextlib.suppress(OSError):
            os.write(self.device_fd, protocol.error_reply(unique, errno.EIO))

    # signals and exit

    def _read_signals(self) -> set[int]:
        seen: set[int] = set()
        with contextlib.suppress(BlockingIOError):
            while data := os.read(self.wakeup, 64):
                seen.update(data)
        return seen

    def _handle_signals(self, numbers: set[int]) -> None:
        if signal.SIGHUP in numbers:
            self._begin_restart()
        if _stop_wanted(numbers):
            if self.mounted and self.grace_until_s is None and self._has_copies():
                log.info("draining: copying files that have no other replica, then stopping")
                self.systemd.notify(
                    "STOPPING=1", "STATUS=draining: copying files that have no other replica"
                )
                self.grace_until_s = time.monotonic() + self.config["stop_grace_s"]
                self._drain()
            else:
                self._detach()  # nothing to drain, or the second signal

    def _reload(self) -> None:
        """Reads settings that `ckptfs config reload` has changed (mount.config.active), for the next workers."""
        try:
            self.config = json.loads((self.run_dir / RELOAD_FILE).read_bytes())
        except FileNotFoundError:
            return
        except (OSError, ValueError) as error:
            log.error(
                "cannot read %s: %s; keeping the current settings",
                self.run_dir / RELOAD_FILE,
                error,
            )
            return
        self.settings["worker"]["settings"] = self.config
        log_format.configure(self.config, "supervisor")

    def _has_copies(self) -> bool:
        """Returns whether files are copied elsewhere, which a worker should complete before it stops."""
        return bool(self.config["cluster"] or self.config["durable"])

    def _drain(self) -> None:
        """Asks the worker to drain. Called again for each new worker."""
        if self.grace_until_s is None or self.stop_until_s is not None:
            return
        if self.worker is not None and self.worker.serving:
            left_s = max(0.0, self.grace_until_s - time.monotonic() - DRAIN_MARGIN_S)
            self.worker.send({"type": "drain", "timeout_s": left_s})

    def _detach(self) -> None:
        """Unmounts even if the mount is in use. The supervisor exits when it is unused, or at `stop_until_s`."""
        if self.stop_until_s is not None:
            return
        log.info("stopping")
        self.systemd.notify("STOPPING=1", "STATUS=unmounting")
        now_s = time.monotonic()
        if self.grace_until_s is None:
            self.stop_until_s = now_s + self.config["stop_grace_s"]
        else:
            self.stop_until_s = max(self.grace_until_s, now_s + MIN_DETACHED_S)
        self._unmount()

    def _unmount(self, *, even_if_busy: bool = True) -> None:
        def unmount() -> None:
            if not fuse_device.unmount_own(self.name, self.target, even_if_busy=even_if_busy):
                self.drain_again_s = time.monotonic() + DRAIN_AGAIN_S

        # in a thread: unmounting may need the worker, and the worker needs the supervisor
        try:
            threading.Thread(target=unmount, daemon=True).start()
        except RuntimeError as error:
            log.error("cannot unmount: %s; trying again", error)
            self.drain_again_s = time.monotonic() + DRAIN_AGAIN_S

    def _kill_workers(self) -> None:
        for worker in (self.worker, self.standby, self.successor, self.fallback):
            if worker is not None:
                self._drop(worker)

    def _finish(self) -> int:
        if self.worker is not None and self.worker.serving and self._has_copies():
            self.worker.leave(LEAVE_TIMEOUT_S)
        self._kill_workers()
        self._reply_to_command({"error": "unmounted before it was ready"})
        for name in ("control.sock", "state.json"):
            (self.run_dir / name).unlink(missing_ok=True)
        os.close(self.device_fd)
        fuse_device.clear_dead(self.target)
        log.info("unmounted %s", self.target)
        return 0 if self.mounted else 1


def _stop_wanted(numbers: set[int]) -> bool:
    return bool(numbers & {signal.SIGTERM, signal.SIGINT})


def _error_text(error: Exception) -> str:
    if isinstance(error, OSError) and error.filename:
        return f"{error.filename}: {error.strerror}"
    return str(error)


def main() -> int:
    """Runs the supervisor. The first argument contains its settings as JSON; it logs to stderr."""
    settings = json.loads(sys.argv[1])
    log_format.configure(settings["worker"]["settings"], "supervisor")
    supervisor = Supervisor(settings)
    try:
        return supervisor.run()
    except Exception:
        log.exception(
            "supervisor crashed; the mount has ended, but its files are kept: mount it again"
        )
        return 1
    finally:
        # programs can write files before the worker reports that it serves
        has_files = any(supervisor.run_dir.glob("arena/data/*"))
        if settings["is_new"] and not supervisor.mounted and not has_files:
            arena.remove_all(supervisor.run_dir, keep_log=True)
