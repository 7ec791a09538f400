"""The progress of long commands: the worker's reports, and their line on a terminal of 80 columns."""

import contextlib
import io
import logging
import re
import sys

import pytest

from fs.integrity import scrubber
from mount import lifecycle
from mount.console.progress import ProgressBar
from mount.monitoring.log_format import JsonFormatter, TextFormatter
from mount.protocol import client
from mount.protocol.answers import Notice, ReplicaProgress, StoreProgress
from mount.protocol.requests import DrainRequest, WaitRequest
from mount.system.run_dir import RunDir
from tests.cluster.conftest import NodeMaker

MIB = 1 << 20


class Terminal(io.StringIO):
    def isatty(self):
        return True


def last_line(monkeypatch, *notices):
    monkeypatch.setattr(sys, "stderr", terminal := Terminal())
    monkeypatch.setenv("TERM", "xterm")
    monkeypatch.setenv("COLUMNS", "80")
    with ProgressBar("waiting", quiet=False) as bar:
        for notice in notices:
            bar.on_notice(notice)
    return re.sub(r"\x1b\[[?\d;]*\w", "", terminal.getvalue()).strip().splitlines()[-1]


def test_line_has_only_known_numbers(monkeypatch):
    assert not re.search(r"[\d?]", last_line(monkeypatch, Notice(), ReplicaProgress()))
    line = last_line(monkeypatch, ReplicaProgress([], 3, 9 * MIB), ReplicaProgress([], 2, 5 * MIB))
    assert "4.0 MiB of 9.0 MiB, 2 files left" in line


def test_uploads_of_other_paths_are_no_progress(monkeypatch):
    later = StoreProgress(1, 5 * MIB, written_bytes=700 * MIB, sent_bytes=2 * MIB)
    assert "6.0 MiB of 9.0 MiB, 1 left" in last_line(monkeypatch, StoreProgress(2, 9 * MIB), later)


@pytest.mark.parametrize("formatter", [TextFormatter(), JsonFormatter("m", "worker")])
def test_a_slow_mount_shows_only_messages_of_its_start(tmp_path, formatter):
    def append(logger, message):
        record = logging.makeLogRecord({"name": logger, "levelname": "INFO", "msg": message})
        with open(run.log, "a") as log:
            log.write(f"{formatter.format(record)}\n")

    run = RunDir("m", tmp_path)
    run.path.mkdir()
    append("ckptfs.supervisor", "unmounted /ckpt")
    start = run.log.stat().st_size
    assert lifecycle._last_message(run, start) == ""
    for count in range(200):  # more than the end of the log that is read
        append("ckptfs.tier", f"imported: {count}")
    append(scrubber.log.name, "scrub pass finished: 0 files, 0 bytes")
    assert lifecycle._last_message(run, start) == "imported: 199"


class Advanced(Exception):
    """Ends a command."""


@pytest.mark.mount
def test_wait_and_drain_report_the_bytes_to_copy(etcd):
    seen = []

    def on_notice(notice):
        if isinstance(notice, ReplicaProgress) and notice.left_files:
            seen.append(notice)
            if notice.left_bytes < seen[0].left_bytes:
                raise Advanced

    with contextlib.closing(NodeMaker(etcd)) as nodes:
        nodes.settings = "peer_mib_s = 1\numount_drain_s = 0\n"
        a, _ = nodes.add("a"), nodes.add("b")
        (a.path / "f").write_bytes(b"x" * 64 * MIB)
        for request in (WaitRequest(b"f", 20, "replicated"), DrainRequest(20)):
            seen.clear()
            with pytest.raises(Advanced):
                client.ask(RunDir(a.name, a.run_dir).control, request, on_notice=on_notice)
            assert seen[0] == ReplicaProgress([], 1, 64 * MIB)
        (a.path / "f").unlink()
