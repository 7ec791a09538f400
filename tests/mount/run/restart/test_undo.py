"""`ckptfs rollback --undo` reverses the recovery that has followed the crash of an earlier job."""

import sys

import pytest

pytestmark = [pytest.mark.mount, pytest.mark.long]

TRAIN = """import os, pathlib, pickle, subprocess, time
os.chdir(os.environ["CKPTFS_DIR"])
for step in 1, 2, 3, 4:
    time.sleep(1.5)
    os.mkdir(f"step_{step}")
    pathlib.Path(f"step_{step}/model.pt").write_bytes(pickle.dumps(bytes(2_000_000)))
    if step == 4:
        torn = open(f"step_{step}/optim.pt", "wb")
        os.kill(os.getpid(), 9)
    pathlib.Path(f"step_{step}/optim.pt").write_bytes(pickle.dumps(bytes(2_000_000)))
    subprocess.run(["ckptfs", "wait", "."], check=True)
"""


@pytest.mark.xfail(
    strict=True, raises=FileNotFoundError, reason="the record of a recovery ends with its mount"
)
def test_recovery_is_undone_after_a_cold_start(site):
    assert site.start(f"{sys.executable} -c '{TRAIN}'").wait() == 137
    (moved,) = site.store.glob(".ckptfs-aside/*-recovery/step_4/model.pt")
    weights = moved.read_bytes()
    site.start('ckptfs rollback "$CKPTFS_DIR" --undo', node="b").wait()
    assert (site.store / "step_4/model.pt").read_bytes() == weights
