"""A single mount on a machine whose run directory fills up, or that is about to be reclaimed."""

import pytest

from tests.support import harness
from tests.support.harness import Mount
from tests.support.waiting import DEADLINE, wait_until

pytestmark = pytest.mark.mount


def test_full_run_directory_does_not_end_the_mount(tmp_path):
    config = tmp_path / "c.toml"
    config.write_text("")
    mount = Mount.prepare()
    try:
        harness.mount_tmpfs(mount.run_dir, "size=1m,mode=755")
        mount.mount(extra_args=("--config", str(config)))
        with pytest.raises(OSError, match="No space"):
            (mount.run_dir / "journal").write_bytes(bytes(2 << 20))
        mount.wait_new_worker(mount.kill_worker())
        (mount.path / "f").write_text("saved")
        mount.cli("restart", str(mount.path))
        config.write_text("transfers = 2")
        refused = mount.cli("config", "reload", str(mount.path), check=False)
        assert "cannot save the settings: No space" in refused.stderr
        assert (mount.path / "f").read_text() == "saved"
        assert mount.status()["worker_restarts"] == 2
    finally:
        mount.close()


def test_preemption_notice_uploads_a_delayed_checkpoint(make_mount, tmp_path):
    config, store, notice = (tmp_path / name for name in ("c.toml", "store", "notice"))
    store.mkdir()
    config.write_text(
        f'durable = "file://{store}"\npreemption_command = "test -e {notice}"\nsettle_s = 0.2\n'
        '[[rules]]\npath = "**"\npersist = "every 1h"\n'
    )
    mount = make_mount(extra_args=("--config", str(config)))
    (mount.path / "step_1.dat").write_bytes(b"\xff" * 100_000)
    mount.cli("wait", str(mount.path), "--timeout", DEADLINE)
    (mount.path / "step_2.dat").write_bytes(b"\xff" * 100_000)
    assert mount.cli("wait", str(mount.path), "--timeout", "1s", check=False).returncode
    notice.touch()
    wait_until((store / "step_2.dat").exists, "upload after the notice")
