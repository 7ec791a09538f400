"""A plugin of pytest that keeps the evidence of a failed test: its report, its seeds, the load and the daemons' logs.

Each test gets a directory below build/failures. Its report names that, and has the ends of the logs too, because CI
may keep only the output. An interrupted test counts as failed, because tests/run.sh ends a slow run that way.
"""

import contextlib
import os
import re
import shutil
import sys
import time
from collections.abc import Generator
from pathlib import Path

import pytest

from tests.support import daemon_logs
from tests.support.daemon_logs import KEPT_BYTES, Log

DIRECTORY = "build/failures"
KEPT_TESTS, KEPT_LOGS = 40, 24  # the newest of each; at most 250 MiB in all
SHOWN_BYTES = 48 << 10  # of all logs of a test together
SEEDS = ("CKPTFS_SEED", "CKPTFS_SIDE_BY_SIDE_SEED", "PYTHONHASHSEED")


class Evidence:
    """The evidence of the running test."""

    def __init__(self, item: pytest.Item) -> None:
        self._item, self._began_s = item, time.time()
        began = time.strftime("%Y%m%dT%H%M%S", time.gmtime(self._began_s))
        began += f".{int(self._began_s % 1 * 1000):03}-{os.getpid()}"
        name = re.sub(r"[^\w.-]+", "_", item.name, flags=re.ASCII)[:100]
        self.directory = item.config.rootpath / DIRECTORY / f"{began}-{name}"
        self._failures = ""

    def add(self, phase: str, failure: str, output: str) -> str:
        """Records a failure. Returns the text for the output of the run."""
        is_first = not self._failures
        facts = _facts()
        self._failures += f"failed in {phase}\n{facts}\n{failure[-KEPT_BYTES // 4 :]}\n\n"
        logs = daemon_logs.newest_first()[:KEPT_LOGS]
        text = f"{self._write(logs, output)}\n{facts}"
        # Shared daemons that were silent during the test have nothing to show. An mtime lags by a tick.
        shown = [log for log in logs if is_first and log.mtime_s > self._began_s - 0.1]
        for log in sorted(shown):
            tail = log.tail[-SHOWN_BYTES // len(shown) :].decode(errors="replace")
            text += f"\n--- {log.path}\n{tail}"
        return text

    def complete(self, output: str) -> None:
        """Adds what the tear-down of a failed test has logged and printed."""
        if self._failures:
            self._write(daemon_logs.newest_first()[:KEPT_LOGS], output)

    def _write(self, logs: list[Log], output: str) -> str:
        """Returns a line that names the directory. A failure to write must not hide the failure of the test."""
        report = f"{self._item.nodeid}\n{self._failures}{output[-KEPT_BYTES // 4 :]}"
        try:
            shutil.rmtree(self.directory, ignore_errors=True)
            self.directory.mkdir(parents=True)
            (self.directory / "report.txt").write_text(report, errors="replace")
            for number, log in enumerate(sorted(logs)):
                name = re.sub(r"[^\w.-]+", "_", "-".join(log.path.parts[-4:]))[-100:]
                (self.directory / f"{number:02}-{name}").write_bytes(log.tail)
            for old in sorted(self.directory.parent.iterdir())[:-KEPT_TESTS]:
                if old != self.directory:
                    shutil.rmtree(old, ignore_errors=True)
        except OSError as error:
            return f"cannot keep the evidence: {error}"
        return f"kept in {self.directory}"


def _facts() -> str:
    """Returns the seeds and the load. Other seeds are in the name of a test, or in its output."""
    seeds = (f"{name}={os.environ.get(name, '(unset)')}" for name in SEEDS)
    load = " ".join(f"{value:.1f}" for value in os.getloadavg())
    lines = [
        f"time: {time.strftime('%Y-%m-%d %H:%M:%S %Z')}",
        f"seeds: {' '.join(seeds)}",
        f"load: {load} on {len(os.sched_getaffinity(0))} cores",
        *re.findall(r"MemAvailable.*", Path("/proc/meminfo").read_text()),
    ]
    for name in ("cpu", "memory", "io"):
        with contextlib.suppress(OSError):  # not all kernels measure it
            waits = Path("/proc/pressure", name).read_text().splitlines()[0]
            lines.append(f"pressure on {name}: {waits}")
    return "\n".join(lines)


_EVIDENCE = pytest.StashKey[Evidence]()


@pytest.hookimpl(wrapper=True)
def pytest_runtest_protocol(item: pytest.Item) -> Generator[None, object, object]:
    daemon_logs.forget_deleted()
    evidence = item.config.stash[_EVIDENCE] = Evidence(item)
    try:
        return (yield)
    except KeyboardInterrupt as interrupt:
        where = pytest.ExceptionInfo.from_exception(interrupt).getrepr(style="short")
        text = evidence.add("an interrupt", str(where), "")
        # a process of xdist can send no further report
        print(f"\n{item.nodeid} was interrupted; evidence {text}", file=sys.stderr, flush=True)
        raise


@pytest.hookimpl(wrapper=True, tryfirst=True)  # so it sees the outcome that the other plugins give
def pytest_runtest_makereport(
    item: pytest.Item,
) -> Generator[None, pytest.TestReport, pytest.TestReport]:
    report = yield
    evidence = item.config.stash[_EVIDENCE]
    output = "".join(f"--- {title}\n{text}\n" for title, text in report.sections)
    if report.failed:
        report.sections.append(("Evidence", evidence.add(report.when, report.longreprtext, output)))
    elif report.when == "teardown":
        evidence.complete(output)
    return report
