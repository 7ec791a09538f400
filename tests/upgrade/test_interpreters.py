"""The wheel works on the latest Python. The last release runs on an older one, which its upgrade must replace."""

import os
import shutil
import signal
import subprocess
from pathlib import Path

import pytest

from tests.deploy.test_packaging import checkout, wheel  # noqa: F401
from tests.frameworks.lib import need
from tests.support.other_pythons import LATEST, OLD
from tests.support.waiting import wait_until
from tests.upgrade.files import describe, expected, fill
from tests.upgrade.installing import PREVIOUS, install
from tests.upgrade.test_restart import job

ONLY_IN_RAM = '[[rules]]\npath = "ram"\npersist = "never"\n'
IMPORT_ALL = """
import ckptfs, importlib, pathlib, sys
sys.path.insert(0, ckptfs.PACKAGES)
for path in pathlib.Path(ckptfs.PACKAGES).glob("*/**/*.py"):
    parts = path.relative_to(ckptfs.PACKAGES).with_suffix("").parts
    if parts[1] not in ("csi", "launcher"):
        importlib.import_module(".".join(parts).removesuffix(".__init__"))
print(*sys.version_info[:2], sep=".")
"""
SAVE_AND_FIND = """
import ckptfs, pathlib, sys
(step := pathlib.Path(sys.argv[1], "step_7")).mkdir()
(step / "model.bin").write_text("weights")
ckptfs.persist(step, wait=True)
ckptfs.wait(step, timeout=0)
print(ckptfs.latest(sys.argv[1]).tier, [each.numbers for each in ckptfs.checkpoints(sys.argv[1])])
"""


@pytest.fixture(scope="module")
def latest(wheel, tmp_path_factory):  # noqa: F811
    """An environment of the latest Python with the wheel of this checkout."""
    LATEST.install(environment := tmp_path_factory.mktemp("latest"), wheel)
    return environment


def command_of(environment):
    return (f"{environment}/bin/ckptfs",)


def output_of(*command, **env):
    env = os.environ | {"PYTHONPATH": ""} | env
    return subprocess.check_output(command, env=env, cwd="/", text=True).strip()


def python_of(pid):
    return Path(f"/proc/{pid}/exe").resolve()


def mount_release(site, command):
    """Returns a mount of the last release with files that exist only in its RAM."""
    site.command, site.settings = command, ONLY_IN_RAM
    mount = site.mount("a", "s3")
    fill(mount.path / "ram")
    return mount


def check_refusal(mount, cause):
    pid, done = mount.worker_pid, mount.run("restart", check=False)
    (line,) = done.stderr.splitlines()
    assert done.returncode == 1 and cause in line and "unmount and mount again" in line
    assert mount.worker_pid == pid


def check_new_mount(site, latest, *options):
    """Follows the changelog."""
    mount = site.node("a")
    mount.prefix = command_of(latest)
    mount.run("umount", *options)
    site.mount("a", "s3")
    assert python_of(mount.worker_pid) == (latest / "bin/python").resolve()
    assert describe(mount.path / "ram") == expected(fill)
    mount.run("restart")


def test_each_module_loads_on_the_latest_python(latest):
    assert output_of(latest / "bin/python", "-I", "-W", "error", "-c", IMPORT_ALL) == "3.15"


@pytest.mark.frameworks
def test_latest_python_mounts_saves_and_loads(site, latest):
    torch = need("torch")
    site.command, weights = command_of(latest), torch.rand(3 << 20)
    mount = site.mount("a", "cluster", "s3")
    torch.save(weights, mount.path / "model.pt")
    other = site.mount("b", "cluster", "s3")
    assert torch.load(other.path / "model.pt").equal(weights)
    mount.run("wait")
    for node in (other, mount):
        node.umount()
    assert torch.load(site.mount("c", "s3").path / "model.pt").equal(weights)


def test_latest_python_runs_a_job(site, latest):
    job = latest / "bin/python", "-c", SAVE_AND_FIND, site.store
    run = *command_of(latest), "run", "--size", "64MiB", "--over", site.store, "--"
    assert output_of(*run, *job, CKPTFS_RUN_DIR=site.node("a").run_dir) == "durable [(7,)]"
    assert (site.store / "step_7/model.bin").read_text() == "weights"


@pytest.mark.parametrize("place", ["another environment", "the same environment"])
def test_restart_refuses_after_pip_and_the_mount_goes_on(site, tmp_path, wheel, latest, place):  # noqa: F811
    OLD.install(old := tmp_path / "environment", "ckptfs")
    mount = mount_release(site, command_of(old))
    with job(mount, mount, "run"):
        refused = OLD.pip_install(old, "--force-reinstall", "--no-deps", wheel)
        assert refused.returncode and "requires a different Python" in refused.stderr
        if place == "the same environment":
            LATEST.install(latest := old, wheel)
        mount.prefix = command_of(latest)
        check_refusal(mount, "another installation")
        if place == "another environment":
            mount.wait_new_worker(mount.kill_worker())
        (mount.path / "large").write_bytes(os.urandom(20 << 20))
        mount.run("wait", path="large")
    check_new_mount(site, latest)


@pytest.mark.long
def test_files_outlive_a_worker_whose_environment_is_deleted(site, tmp_path, latest):
    """No other worker can start, because the release loads the data of botocore late."""
    OLD.install(old := tmp_path / "environment", "ckptfs")
    mount = mount_release(site, command_of(old))
    shutil.rmtree(old)
    mount.kill_worker()
    wait_until(lambda: "failed to start" in mount.log(), "the failure of the standby")
    check_new_mount(site, latest, "--force")


def test_old_python_never_starts_the_new_code(site, tmp_path, latest):
    """As after `git pull` in a checkout that was installed with `pip install -e`."""
    OLD.install(old := tmp_path / "environment", "ckptfs")
    mount = mount_release(site, (f"{old}/bin/python3", *install(tmp_path / "code", PREVIOUS)[1:]))
    with job(mount, mount, "run"):
        install(tmp_path / "code")
        check_refusal(mount, "needs Python 3.14 or later")
        mount.prefix = command_of(latest)
        check_refusal(mount, "another installation")
        os.kill(mount.supervisor_pid, signal.SIGHUP)  # as `ckptfs config reload` does
        wait_until(lambda: mount.state()["restart_error"], "the refusal of the new worker")
        assert "needs Python 3.14 or later" in mount.log()
        mount.wait_new_worker(mount.kill_worker())
        (mount.path / "large").write_bytes(os.urandom(20 << 20))
        mount.run("wait", path="large")
    check_new_mount(site, latest)


def test_restart_takes_a_new_python_at_the_same_path(site, tmp_path, wheel):  # noqa: F811
    """As after the quickstart has made its environment anew."""
    OLD.install(environment := tmp_path / "environment", "ckptfs")
    python = environment / "bin/python3"
    mount = mount_release(site, (str(python), *install(tmp_path / "code", PREVIOUS)[1:]))
    with job(mount, mount, "run"):
        install(tmp_path / "code")
        LATEST.install(environment, wheel)
        assert python_of(mount.worker_pid) != python.resolve()
        mount.run("restart")
        assert python_of(mount.worker_pid) == python.resolve()
    mount.run("wait", path="run")
    assert describe(mount.path / "ram") == expected(fill)


def test_job_on_an_old_python_keeps_its_wheel(site, tmp_path, latest):
    OLD.install(old := tmp_path / "environment", "--no-deps", "ckptfs")
    site.command = command_of(latest)
    mount = site.mount("a", "directory")
    env = {"PATH": f"{old}/bin:{latest}/bin:{os.defpath}", "CKPTFS_RUN_DIR": mount.run_dir}
    assert output_of(old / "bin/python", "-c", SAVE_AND_FIND, mount.path, **env) == "durable [(7,)]"
    assert "mounted" in output_of(old / "bin/ckptfs", "status", mount.path, **env)
