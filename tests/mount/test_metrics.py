"""/metrics of a mount, its logs and `ckptfs top`."""

import contextlib
import json
import os
import shutil
import socket
import subprocess
import sys
import threading
from collections.abc import Callable
from pathlib import Path
from types import SimpleNamespace
from typing import cast

import pytest
import trio
import trio.testing

from fs.fuse.request_stats import RequestStats
from fs.storage.request_metrics import Histogram
from mount import VERSION
from mount.control.handlers.access_log import SEND_INTERVAL_S, do_access
from mount.monitoring import log_format
from mount.monitoring.log_format import JsonFormatter, TextFormatter
from mount.node.commands.job import Job
from mount.protocol.answers import AccessBatch, AccessRecord
from mount.protocol.requests import AccessRequest
from tests.fs.integrity.test_scrub_mount import MIB, Scrubbed
from tests.fs.integrity.test_verifier import flip
from tests.support.harness import REPO_ROOT, Mount
from tests.support.scrape import Scrape
from tests.support.waiting import DEADLINE, DEADLINE_S, wait_until


def test_histogram_buckets() -> None:
    histogram = Histogram((1.0, 2.0))
    for value in (0.5, 1.0, 1.5, 9.0):
        histogram.add(value)
    assert histogram.buckets() == [("1", 2.0), ("2", 3.0), ("+Inf", 4.0)]
    assert histogram.total == 12.0


def test_log_events_are_single_lines() -> None:
    import logging

    record = logging.LogRecord(
        "x", logging.ERROR, "f", 1, "bad %s", ("a\n2026 INFO forged\x1b[2J",), None
    )
    assert "\n" not in TextFormatter().format(record)
    line = JsonFormatter("m", "worker").format(record)
    assert "\n" not in line
    event = json.loads(line)
    assert (event["mount"], event["process"], event["level"]) == ("m", "worker", "error")
    assert event["message"] == "bad a\n2026 INFO forged\x1b[2J"


def test_uncaught_exceptions_are_single_lines() -> None:
    settings = {"name": "m", "log_format": "json", "log_level": "error"}
    code = f"""
import threading
from mount.monitoring import log_format as logs
logs.configure({settings}, "worker")
thread = threading.Thread(target=lambda: 1 / 0)
thread.start()
thread.join()
raise OSError(5, "x\\ny")"""
    done = subprocess.run(
        [sys.executable, "-c", code],
        capture_output=True,
        text=True,
        timeout=DEADLINE_S,
        cwd=REPO_ROOT,
    )
    assert done.returncode == 1
    first, second = (json.loads(line) for line in done.stderr.splitlines())
    assert "ZeroDivisionError" in first["exception"]
    assert (second["level"], "OSError" in second["exception"]) == ("critical", True)


def test_log_rotation(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(log_format, "MAX_FILE_BYTES", 10)
    path = tmp_path / "log"
    with open(path, "ab", buffering=0) as file:  # like the processes of a mount
        file.write(b"short\n")
        log_format.rotate(path)
        file.write(b"and long\n")
        log_format.rotate(path)
        file.write(b"new\n")
    assert path.read_bytes() == b"new\n"
    assert (tmp_path / "log.old").read_bytes() == b"short\nand long\n"


@pytest.mark.mount
def test_saves_loads_and_uploads_are_counted(tmp_path: Path) -> None:
    store = tmp_path / "tier"
    store.mkdir()
    mount = Mount.start(extra_args=("--durable", f"file://{store}", "--metrics", "127.0.0.1:0"))
    try:
        before = Scrape.of(mount)
        assert before.value("ckptfs_saved_bytes_total") == 0
        (mount.path / "a").write_bytes(b"x" * 3_000_000)
        assert (mount.path / "a").read_bytes() == b"x" * 3_000_000
        mount.cli("wait", str(mount.path), "--timeout", DEADLINE, "-q")

        def saved() -> Scrape | None:
            found = Scrape.of(mount)
            return found if found.value("ckptfs_load_seconds_count") else None

        after = wait_until(saved, "the release")
        assert after.value("ckptfs_saved_bytes_total") == 3_000_000
        assert after.value("ckptfs_save_seconds_count") == 1
        assert after.value("ckptfs_loaded_bytes_total") == 3_000_000
        assert after.value("ckptfs_undurable_bytes") == 0
        assert after.value("ckptfs_durable_bytes_total") == 3_000_000
        assert after.value("ckptfs_tier_requests_total", operation="put", outcome="ok") >= 1
        assert after.value("ckptfs_tier_sent_bytes_total") >= 3_000_000
        assert after.value("ckptfs_arena_bytes", state="safe") >= 3_000_000
        assert after.value("ckptfs_worker_restarts_total") == 0
        if shutil.which("promtool"):  # conventions of Prometheus
            subprocess.run(
                ["promtool", "check", "metrics"], input=after.text, text=True, check=True
            )
        # the store becomes unreachable
        store.rename(tmp_path / "gone")
        (mount.path / "b").write_bytes(b"y" * 1_000_000)

        def refused() -> bool:
            found = Scrape.of(mount)
            return (
                found.value("ckptfs_tier_troubles") > 0
                and found.value("ckptfs_undurable_bytes") > 0
            )

        wait_until(refused, "the refusal")
        scrape = Scrape.of(mount)
        assert scrape.value("ckptfs_undurable_oldest_seconds") > 0
        assert scrape.value("ckptfs_tier_retries_total") > 0
        assert scrape.value("ckptfs_tier_alarms") == 1
        assert scrape.value("ckptfs_arena_bytes", state="unsafe") >= 1_000_000
        shown = mount.cli("top", str(mount.path), "--once").stdout
        assert "ALARM: b: " in shown
        assert "1 change (976.6 KiB) left to upload" in shown
        (tmp_path / "gone").rename(store)
        # a new worker
        mount.wait_new_worker(mount.kill_worker())
        assert Scrape.of(mount).value("ckptfs_worker_restarts_total") == 1
        mount.cli("wait", str(mount.path), "--timeout", DEADLINE, "-q")
        shown = mount.cli("top", str(mount.path), "--once").stdout
        assert "every closed file is uploaded" in shown
    finally:
        mount.close()


@pytest.mark.mount
def test_idle_metrics_clients_use_no_threads() -> None:
    mount = Mount.start(extra_args=("--metrics", "127.0.0.1:0"))
    try:
        url = str(wait_until(lambda: mount.status()["metrics"], "/metrics"))
        port = int(url.removesuffix("/metrics").rpartition(":")[2])
        threads = Path(f"/proc/{mount.worker_pid}/task")
        with contextlib.ExitStack() as idle:
            clients = [
                idle.enter_context(socket.create_connection(("127.0.0.1", port), 20))
                for _ in range(100)
            ]
            assert Scrape(url).value("ckptfs_files") == 0
            assert len(list(threads.iterdir())) < 50
            assert clients[0].recv(1) == b""  # closed to make room for newer ones
            assert clients[-1].recv(1) == b""  # closed after a timeout
    finally:
        mount.close()


@pytest.mark.mount
def test_two_mounts_use_different_metrics_ports() -> None:
    one = Mount.start(extra_args=("--metrics", "127.0.0.1:0"))
    try:
        port = one.status()["metrics"].split(":")[2].split("/")[0]
        two = Mount.start(extra_args=("--metrics", f"127.0.0.1:{port}"))
        try:
            wait_until(lambda: two.status()["metrics"], "another port")
            assert two.status()["metrics"] != one.status()["metrics"]
            labels = {"cluster": "", "node": "", "tier": "", "version": VERSION}
            labels |= {"mount": two.name, "mountpoint": str(two.path), "lane": two.status()["lane"]}
            assert Scrape.of(two).value("ckptfs_info", **labels) == 1
            # Prometheus knows only the port, so it stays the same
            port = two.status()["metrics"]
            two.wait_new_worker(two.kill_worker())
            assert wait_until(lambda: two.status()["metrics"], "/metrics again") == port
        finally:
            two.close()
        none = Mount.start(extra_args=("--metrics", ""))
        try:
            assert none.status()["metrics"] == ""
        finally:
            none.close()
    finally:
        one.close()


@pytest.mark.mount
def test_access_log_has_path_and_error() -> None:
    mount = Mount.start(lane="plain")
    try:
        (mount.path / "d").mkdir()
        with subprocess.Popen(
            [sys.executable, "-m", "mount.cli.main", "access-log", str(mount.path), "--json"],
            env=mount.env,
            stdout=subprocess.PIPE,
            text=True,
        ) as log:
            lines: list[dict[str, object]] = []
            assert log.stdout is not None
            out = log.stdout
            reader = threading.Thread(target=lambda: lines.extend(map(json.loads, out)))
            reader.start()

            def begun() -> bool:
                os.statvfs(mount.path)
                return bool(lines)

            wait_until(begun, "the first line")
            name = b"caf\xe9"
            (mount.path / "d/f").write_text("x")
            (mount.path / "d/f").rename(mount.path / "g")
            os.close(os.open(bytes(mount.path) + b"/" + name, os.O_CREAT | os.O_WRONLY))
            with pytest.raises(FileExistsError):
                (mount.path / "d").mkdir()
            with pytest.raises(OSError, match="not empty"):
                (mount.path / "d/x").write_text("")
                (mount.path / "d").rmdir()
            wait_until(lambda: any(each["operation"] == "rmdir" for each in lines), "the last")
            log.terminate()
            reader.join()
        # file names cannot send escape sequences to the terminal
        (mount.path / "a\n\x1b[31mb").touch()
        listed = mount.cli("ls", str(mount.path)).stdout
        assert r"a\n\x1b[31mb" in listed
        (mount.path / "a\n\x1b[31mb").unlink()
        seen = {(each["operation"], each["path"], each["error"]) for each in lines}
        assert {("create", "d/f", ""), ("write", "d/f", "")} <= seen
        assert ("rename", "d/f -> g", "") in seen
        assert ("create", "caf\\xe9", "") in seen or ("create", "caf\\udce9", "") in seen
        assert ("rmdir", "d", "ENOTEMPTY") in seen
        assert all(0 <= float(str(each["took_s"])) < 60 for each in lines)
    finally:
        mount.close()


def test_access_log_has_the_last_operations_before_it_ends() -> None:
    stats, sent = RequestStats(), list[AccessRecord]()

    async def send(answer: AccessBatch) -> None:
        sent.extend(answer.accesses)

    core = SimpleNamespace(
        index=SimpleNamespace(index_names=list), kernel=SimpleNamespace(stats=stats)
    )
    job = cast(Job, SimpleNamespace(send=send))

    async def main() -> None:
        async with trio.open_nursery() as nursery:
            request = AccessRequest(timeout_s=2.2 * SEND_INTERVAL_S)
            nursery.start_soon(do_access, SimpleNamespace(core=core), request, job)
            await trio.sleep(2.1 * SEND_INTERVAL_S)
            stats.report("statfs", (), 0.0, 0)

    trio.run(main, clock=trio.testing.MockClock(autojump_threshold=0))
    assert [each.operation for each in sent] == ["statfs"]


@pytest.mark.mount
def test_top_shows_running_saves() -> None:
    mount = Mount.start()
    try:
        with open(mount.path / "big", "wb") as file:
            file.write(b"x" * 5_000_000)
            file.flush()
            shown = mount.cli("top", str(mount.path), "--once").stdout
        assert "being saved" in shown
        assert "big" in shown
        assert "4.8 MiB" in shown
        assert "in this node's memory only" in shown
        assert "being saved" not in mount.cli("top", str(mount.path), "--once").stdout
    finally:
        mount.close()


def test_error_counters_survive_worker_restarts(
    make_mount: Callable[..., Mount], tmp_path: Path
) -> None:
    it = Scrubbed(make_mount, tmp_path, metrics='"127.0.0.1:0"', full_wait_s=1.0)

    def value(name: str, **labels: str) -> float:
        return Scrape.of(it.mount).value(f"ckptfs_{name}", **labels)

    # a worker dies in the middle of a save
    with open(it.path / "long", "wb") as file:
        file.write(b"x" * MIB)
        file.flush()
        it.mount.wait_new_worker(it.mount.kill_worker())
        file.write(b"x" * MIB)
    wait_until(lambda: value("saved_bytes_total") == 2 * MIB, "the save")
    # a bit flips in memory
    path = it.saved("model.pt", os.urandom(3 * MIB))
    it.spoil(path, 5)
    assert it.scrub()[0] == 0
    it.mount.wait_new_worker(it.mount.kill_worker())
    assert value("checksum_failures_total") == value("repaired_files_total") == 1
    assert value("damaged_files") == 0
    # and in the store
    assert it.ask("evict", b"model.pt").evicted == 1
    assert value("evicted_bytes_total") == 3 * MIB
    flip(it.store / "model.pt", 7)
    with pytest.raises(OSError, match="Input/output error"):
        path.read_bytes()
    assert value("wrong_answers_total") > 0
    assert value("operation_errors_total", errno="EIO") > 0
    # uploads fail, and the memory is full
    assert value("tier_up") == 1
    it.store.rename(tmp_path / "gone")
    for name in ("moved by the kernel", "held back"):
        with pytest.raises(OSError, match="No space left"):
            (it.path / name).write_bytes(bytes(160 * MIB))
    assert value("operation_errors_total", errno="ENOSPC") > 0
    assert value("arena_bytes", state="free") < 8 * MIB
    assert value("tier_up") == 0
    assert "no request to the store has succeeded" in it.mount.cli("top", str(it.path)).stdout
