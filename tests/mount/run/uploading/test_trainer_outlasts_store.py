"""The real Trainer on two nodes, without root and with default settings, meets a store that pauses and is slow."""

import contextlib
import os
import re
import shutil
import socket
import time
from concurrent.futures import ThreadPoolExecutor

import pytest

from tests.frameworks import lib
from tests.mount.bench.test_real_trial import srun, statuses
from tests.mount.run.node.test_containers import UID, account
from tests.mount.run.test_cluster import with_etcd
from tests.support.slow_directory import MIB, SlowDirectory
from tests.support.waiting import PROGRAM_S, wait_until

__all__ = ["account"]

PAUSE_S = UPLOAD_S = float(os.environ.get("TRAINER_PAUSE_S", "360"))
LIMIT_S = PAUSE_S + 2 * UPLOAD_S + 2 * PROGRAM_S
JOB = """export RANK=$SLURM_PROCID LOCAL_RANK=$SLURM_PROCID WORLD_SIZE=2 MASTER_ADDR=127.0.0.1 MASTER_PORT={port}
    export GLOO_SOCKET_IFNAME=lo TRAINER_BACKEND=gloo TRAINER_WIDTH=256 HF_HUB_OFFLINE=1 TMPDIR=$HOME
    touch $HOME/up-$RANK; until [ -e $HOME/train ]; do sleep 0.1; done
    python3 {base}/trainer.py $1/run 4
    touch $HOME/trained
"""


def files_in(run):
    return {str(path.relative_to(run)): path for path in run.rglob("*") if path.is_file()}


@with_etcd
@pytest.mark.long
@pytest.mark.timeout(LIMIT_S + PROGRAM_S)
def test_trainer_outlasts_a_pause_and_a_long_last_upload(account):
    lib.need_installed("transformers")
    home = account.base / "mnt"
    shutil.copy(lib.JOBS / "trainer.py", account.base)

    def train(command):
        with socket.create_server(("127.0.0.1", 0)) as free:
            job = JOB.format(port=free.getsockname()[1], base=account.base)
        ends = account.run(srun(1, 1, command=command) + statuses(2), job, limit_s=LIMIT_S)
        assert ends == "0\n0\n", (home / "err").read_text()
        return re.findall(r'"weights": "(\w+)"', (home / "out").read_text())

    (home / "train").touch()
    weights, control = train(f"$JOB {account.store}"), files_in(account.store / "run")
    for name in ("train", "trained", "up-0", "up-1", "out", "err"):
        (home / name).unlink()
    with (
        ThreadPoolExecutor() as pool,
        contextlib.closing(SlowDirectory(account.base / "slow", UID)) as slow,
    ):
        # a little slower, as the upload of the first save begins before the command's end
        slow.limit(0.9 * sum(path.stat().st_size for path in control.values()) / MIB / UPLOAD_S)
        job = pool.submit(train, f"ckptfs run --over {slow.path} -- $JOB {slow.path}")
        wait_until(lambda: job.done() or len(list(home.glob("up-*"))) == 2, "both commands")
        with slow.paused():
            (home / "train").touch()
            time.sleep(PAUSE_S)
        resumed_s = time.time()
        assert job.result() == weights and len(weights) == 2
    print(output := (home / "err").read_text())
    assert time.time() - max(resumed_s, (home / "trained").stat().st_mtime) > 0.9 * UPLOAD_S
    assert "last upload: " in output
    stored = files_in(slow.on_server / "run")
    assert stored.keys() == control.keys()
    for name in ("checkpoint-2/model.safetensors", "checkpoint-4/model.safetensors"):
        assert stored[name].read_bytes() == control[name].read_bytes(), name
