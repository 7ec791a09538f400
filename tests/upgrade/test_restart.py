"""`ckptfs restart` after another version was installed, while a job runs."""

import contextlib
import itertools
import os
import re
import threading
from concurrent.futures import ThreadPoolExecutor

from mount import VERSION
from tests.support.waiting import wait_until
from tests.upgrade.files import describe, expected, fill
from tests.upgrade.installing import VERSIONS, copy_checkout, install


@contextlib.contextmanager
def edited(path, pattern, replacement):
    text = path.read_text()
    assert re.search(pattern, text)
    path.write_text(re.sub(pattern, replacement, text))
    yield
    path.write_text(text)


@contextlib.contextmanager
def job(writer, reader, name):
    """Saves on one mount and loads on another, with a log that stays open. Any error fails the test."""
    stop = threading.Event()
    run = writer.path / name
    run.mkdir()

    def train():
        with open(run / "train.log", "wb", buffering=0) as log:
            for step in itertools.count(1):
                is_last = stop.wait(0.2)
                data = b"%d" % step * 10_000
                (run / "model.tmp").write_bytes(data)
                os.rename(run / "model.tmp", run / f"step_{step}")
                assert (reader.path / name / f"step_{step}").read_bytes() == data
                (run / f"step_{step - 2}").unlink(missing_ok=True)
                log.write(b".")
                if is_last:
                    break
        assert (reader.path / name / "train.log").read_bytes() == b"." * step

    with ThreadPoolExecutor() as pool:
        running = pool.submit(train)
        try:
            yield
        finally:
            stop.set()
        running.result()


def test_failed_restart_leaves_the_old_version_serving(site, tmp_path):
    code = tmp_path / "code"
    site.command = copy_checkout(code)
    mount = site.mount("a")
    defects = [
        ("fs/metadata/database.py", r"(SCHEMA_VERSION = \d+)", r"\1 + 1", "index format"),
        ("mount/system/shared_state.py", r"(SHARED_FORMAT = \d+)", r"\1 + 1", "shared state"),
        ("mount/daemon/worker.py", "import socket", "import missing", "new worker exited"),
        (
            "mount/daemon/worker.py",
            r"node\.recover\(.*",
            "raise OSError('too late')",
            "too late",
        ),
    ]
    with job(mount, mount, "run"):
        for file, pattern, replacement, reason in defects:
            pid = mount.worker_pid
            with edited(code / file, pattern, replacement):
                done = mount.run("restart", check=False)
                assert done.returncode == 1 and reason in done.stderr, done.stderr
                assert (mount.worker_pid == pid) == (reason != "too late")
                mount.wait_new_worker(mount.kill_worker())
        config = tmp_path / "a.toml"
        config.write_text(config.read_text() + "give_up_s = 77\n")
        with edited(code / defects[2][0], *defects[2][1:3]):
            assert mount.run("config reload", check=False).returncode == 1
        assert mount.json("config reload")["changed"] == ["give_up_s"]


def test_cluster_is_upgraded_node_by_node_under_a_job(site, tmp_path, previous):
    for name in "ab":
        site.command = install(tmp_path / name, previous)
        site.node(name)
    with ThreadPoolExecutor() as pool:
        a, b = pool.map(lambda name: site.mount(name, "cluster", "s3"), "ab")
    fill(a.path / "before")
    versions = dict.fromkeys("ab", VERSIONS[previous])

    def shown():
        return {name: node["version"] for name, node in a.json("nodes")["nodes"].items()}

    with job(a, b, "one"), job(b, a, "two"):
        for name, mount in site.mounts.items():
            install(tmp_path / name)
            mount.prefix = ()
            for command in ("status", "nodes", "ls"):  # the new command asks the old worker
                mount.run(command)
            mount.run("restart")
            versions[name] = VERSION
            wait_until(lambda: shown() == versions, f"the versions {versions}", 0.2)
            for node in (a, b):
                (node.path / f"note-{name}-{node.name}").write_text("saved")
                node.run("wait", path=f"note-{name}-{node.name}")
    assert VERSION in a.run("nodes").stdout
    assert describe(b.path / "before") == expected(fill)
    a.run("wait")
    b.run("verify", "--from", "durable")
