"""`ckptfs config show`, `reload` and `check`."""

import json
import re
import threading
from pathlib import Path

import pytest

from tests.support.harness import Mount

pytestmark = pytest.mark.mount


def test_show_and_reload_under_load(tmp_path: Path) -> None:
    path, store = tmp_path / "c.toml", tmp_path / "tier"
    store.mkdir()
    path.write_text(f'durable = "file://{store}"\nscrub_mib_s = 10.0\n')
    errors: list[OSError] = []
    stopped = threading.Event()
    mount = Mount.start(extra_args=("--config", str(path), "--log-format", "json"))
    try:

        def work() -> None:
            count = 0
            while not stopped.is_set():
                try:
                    (mount.path / "f").write_text(str(count))
                    assert (mount.path / "f").read_text() == str(count)
                except OSError as error:
                    errors.append(error)
                count += 1

        worker = threading.Thread(target=work)
        worker.start()
        try:
            shown = shown_settings(mount)
            assert shown["scrub_mib_s"] == (10.0, str(path))
            assert shown["log_format"] == ("json", "--log-format")
            assert shown["reserve"] == ("5%", "default")
            before = mount.status()["worker_pid"]
            rule = f'[[rules]]\npath = "{mount.path}/scratch"\npersist = "never"\n'
            path.write_text(f'durable = "file://{store}"\nscrub_mib_s = 20.0\n{rule}')
            done = mount.cli("config", "reload", str(mount.path))
            assert done.stdout == "changed: rules, scrub_mib_s\n"
            status = mount.status()
            assert status["worker_pid"] != before
            assert status["durable"]["scrub"]["rate_mib_s"] == 20.0
            (mount.path / "scratch").write_text("x")
            output = mount.cli("policy", str(mount.path / "scratch")).stdout
            assert "rule 1" in output
            assert "never uploaded" in output
            assert "no setting has changed" in mount.cli("config", "reload", str(mount.path)).stdout
        finally:
            stopped.set()
            worker.join()
        assert not errors
        path.write_text('durable = "file:///elsewhere"\nscrub_mib_s = 30.0\n')
        done = mount.cli("config", "reload", str(mount.path), check=False)
        assert done.returncode == 2
        assert re.search(
            "changing durable from .* needs a remount; nothing was changed", done.stderr
        )
        assert shown_settings(mount)["scrub_mib_s"] == (20.0, str(path))
        mount.wait_new_worker(mount.kill_worker())  # the next worker uses the reloaded settings too
        assert mount.status()["durable"]["scrub"]["rate_mib_s"] == 20.0
        lines = [json.loads(line) for line in mount.log().splitlines()[1:]]
        assert {line["process"] for line in lines} == {"supervisor", "worker"}
        assert {line["mount"] for line in lines} == {mount.name}
    finally:
        mount.close()


def shown_settings(mount: Mount) -> dict[str, tuple[object, str]]:
    report = json.loads(mount.cli("config", "show", str(mount.path), "--json").stdout)
    return {each["key"]: (each["value"], each["origin"]) for each in report["settings"]}


def test_check_without_a_mount(tmp_path: Path) -> None:
    path = tmp_path / "c.toml"
    mount = Mount.prepare()
    try:
        path.write_text('durable = "file:///x"\nforce_plain = true\nrequire_passthrough = true\n')
        done = mount.cli("config", "check", str(path), check=False)
        assert done.returncode == 2
        assert done.stderr == (
            f"ckptfs: {path}: require_passthrough and force_plain contradict each other: choose one\n"
        )
        path.write_text('cluster = "etcd://h"\n')
        done = mount.cli("config", "check", str(path), check=False)
        assert (done.returncode, "set node" in done.stdout) == (0, True)  # each node sets its own
        done = mount.cli("mount", str(mount.path), "--config", str(path), check=False)
        assert (done.returncode, done.stderr) == (
            2,
            f"ckptfs: {path}: a cluster needs a name for this node: set node (--node NAME)\n",
        )
        path.write_text(
            'cluster = "etcd://h"\nnode = "a"\ntls = "/t"\n[[rules]]\npath = "/data/a"\nreplicas = 2\n'
        )
        done = mount.cli("config", "check", str(path))
        assert "mount at /data/a or above" in done.stdout
        done = mount.cli("mount", str(mount.path), "--config", str(path), check=False)
        assert done.returncode == 2
        assert f"{path}: rule 1: path '/data/a' is not below the mountpoint" in done.stderr
        path.write_text('size = "1GiB"\n')
        assert mount.cli("config", "check", str(path)).stdout == f"{path}: valid; it sets size\n"
    finally:
        mount.close()
