"""`ckptfs latest` and `ckptfs ls`: which checkpoints are complete, and how safe they are."""

import json
import os
import re
import shutil
from collections.abc import Iterator
from pathlib import Path

import pytest

from tests.fs.checkpoints.test_checkpoint_formats import archive
from tests.fs.integrity.test_restore_drill import save
from tests.support.harness import Mount
from tests.support.waiting import DEADLINE

pytestmark = pytest.mark.mount


@pytest.fixture(scope="module")
def store(tmp_path_factory: pytest.TempPathFactory) -> Path:
    return tmp_path_factory.mktemp("tier")


@pytest.fixture(scope="module")
def mount(store: Path) -> Iterator[Mount]:
    """One mount for all tests. Each test uses its own directory."""
    mount = Mount.start(extra_args=("--durable", f"file://{store}"))
    yield mount
    mount.close()


@pytest.fixture
def run(mount: Mount, request: pytest.FixtureRequest) -> Path:
    directory = mount.path / str(request.node.name)
    directory.mkdir()
    return directory


def test_the_newest_complete_checkpoint(mount: Mount, run: Path) -> None:
    done = mount.cli("latest", str(run), check=False)
    assert (done.returncode, done.stdout) == (1, "")
    assert "no checkpoint directly in this directory" in done.stderr
    for step in (9, 10):
        save(run / f"step-{step}")
    (run / "step-11.tmp").mkdir()
    mount.cli("wait", str(run), "--timeout", DEADLINE, "-q")
    done = mount.cli("latest", str(run), "--link")
    assert done.stdout == f"{run}/step-10 (durable, 3 files, 195.4 KiB)\n"
    assert os.readlink(run / "latest") == "step-10"
    # incomplete ones are skipped, and listed
    save(run / "step-12")
    (run / "step-12/__1_0.distcp").unlink()
    (run / "step-13").mkdir()
    save(run / "step-15")
    (run / "step-15/.metadata").unlink()
    save(run / "step-16")
    (run / "step-16/model-00001-of-00002.bin").write_bytes(b"x")
    done = mount.cli("latest", str(run), "--json")
    found = json.loads(done.stdout)
    assert (found["path"], found["files"]) == (f"{run}/step-10", 3)
    lacking = "step-12: skipped: .metadata: it refers to __1_0.distcp, which does not exist"
    assert lacking in done.stderr
    assert "step-13: skipped: it is empty" in done.stderr
    assert "step-15: skipped: there are .distcp files and no" in done.stderr
    assert "step-16: skipped: there are only 1 of 2 files model-*.bin" in done.stderr
    shutil.rmtree(run / "step-15")
    shutil.rmtree(run / "step-16")
    # a file that is being written is the latest checkpoint only after it is closed
    with open(run / "step-14.pt", "wb") as file:
        file.write(data := archive())
        file.flush()
        assert mount.cli("latest", str(run), "-q").stdout == f"{run}/step-10\n"
    assert mount.cli("latest", str(run), "-q", "--link").stdout == f"{run}/step-14.pt\n"
    assert os.readlink(run / "latest") == "step-14.pt"
    assert (run / "latest").read_bytes() == data
    # only a symlink is replaced
    (run / "mine").write_text("mine")
    done = mount.cli("latest", str(run), "--link", "--link-name", "mine", check=False)
    assert (done.returncode, "not a symlink" in done.stderr) == (1, True)
    assert (run / "mine").read_text() == "mine"


def latest(mount: Mount, directory: Path, *args: str) -> list[str]:
    """Returns the names of the files or directories of the newest checkpoint."""
    done = mount.cli("latest", "-q", str(directory), *args)
    return [Path(line).name for line in done.stdout.splitlines()]


def test_latest_knows_the_names_of_frameworks(mount: Mount, run: Path) -> None:
    def make(framework: str, *names: str) -> Path:
        for name in names:
            path = run / framework / name
            path.parent.mkdir(parents=True, exist_ok=True)
            path.write_bytes(archive())
        return run / framework

    # ranks of Megatron and DeepSpeed write in parallel; a checkpoint is finished when the tracker file names it
    megatron = make(
        "megatron", *(f"iter_0000{step}/mp_rank_00/model_optim_rng.pt" for step in (100, 200))
    )
    done = mount.cli("latest", str(megatron), check=False)
    assert "there is no latest_checkpointed_iteration.txt, which is written last" in done.stderr
    (megatron / "latest_checkpointed_iteration.txt").write_text("100")
    assert latest(mount, megatron, "--link") == ["iter_0000100"]
    (megatron / "latest_checkpointed_iteration.txt").write_text("200")
    assert latest(mount, megatron, "--link") == ["iter_0000200"]
    assert (megatron / "latest/mp_rank_00/model_optim_rng.pt").exists()
    # that was its legacy format; megatron-core writes these files
    files = "common.pt", "__0_0.distcp", "__0_1.distcp", ".metadata", "metadata.json"
    core = make("core", *(f"iter_0000{step}/{name}" for step in (100, 200) for name in files))
    for step in (100, 200):
        (core / "latest_checkpointed_iteration.txt").write_text(str(step))
        assert latest(mount, core) == [f"iter_0000{step}"]
    files = "mp_rank_00_model_states.pt", "zero_pp_rank_0_mp_rank_00_optim_states.pt"
    deepspeed = make("deepspeed", *(f"global_step{n}/{name}" for n in (9, 10) for name in files))
    make("deepspeed", "zero_to_fp32.py")
    (deepspeed / "latest").write_text("global_step9")
    assert latest(mount, deepspeed) == ["global_step9"]
    shutil.rmtree(deepspeed / "global_step9")
    done = mount.cli("latest", str(deepspeed), check=False)
    assert "latest, which is written last, names global_step9" in done.stderr
    # Lightning adds -v1 if the file exists
    lightning = make("lightning", "epoch=3-step=40.ckpt", "epoch=3-step=40-v1.ckpt", "last.ckpt")
    shutil.copystat(lightning / "epoch=3-step=40-v1.ckpt", lightning / "last.ckpt")  # one save
    assert latest(mount, lightning) == ["epoch=3-step=40-v1.ckpt"]
    # steps and epochs can only be compared by time
    mixed = make("mixed", "epoch_1.pt", "step_1000.pt", "step_2000.pt", "epoch_2.pt")
    assert latest(mount, mixed) == ["epoch_2.pt"]
    # two files form one checkpoint, and a symlink could point to only one of them
    gan = make("gan", "netD_epoch_5.pth", "netG_epoch_5.pth", "netD_epoch_4.pth")
    assert latest(mount, gan) == ["netD_epoch_5.pth", "netG_epoch_5.pth"]
    done = mount.cli("latest", str(gan), "--link", check=False)
    assert (done.returncode, "several files" in done.stderr) == (1, True)
    assert not os.path.lexists(gan / "latest")


def test_latest_follows_a_symlink_to_the_directory(mount: Mount, run: Path, tmp_path: Path) -> None:
    save(run / "step-1")
    mount.cli("wait", str(run), "--timeout", DEADLINE, "-q")
    (tmp_path / "home").symlink_to(run)
    assert latest(mount, tmp_path / "home", "--link") == ["step-1"]
    assert os.readlink(run / "latest") == "step-1"
    assert mount.cli("verify", str(tmp_path / "home")).stdout.startswith("verified 3 files")


def test_latest_skips_checkpoints_that_are_less_safe(mount: Mount, store: Path, run: Path) -> None:
    save(run / "step-1")
    mount.cli("wait", str(run), "--timeout", DEADLINE, "-q")
    mount.cli("evict", "-r", str(run))  # evicted files are durable too
    shown = mount.cli("latest", str(run), "--tier", "durable").stdout
    assert shown.startswith(f"{run}/step-1 (durable")
    mount.cli("prefetch", str(run))  # to examine it while the store is unreachable
    moved = store.rename(store.with_name("away"))
    try:
        save(run / "step-2")
        done = mount.cli("latest", str(run), "--tier", "durable")
        assert done.stdout.startswith(f"{run}/step-1 (durable")
        assert "step-2: skipped: not durable yet, only memory" in done.stderr
        assert mount.cli("latest", str(run)).stdout.startswith(f"{run}/step-2 (memory")
    finally:
        moved.rename(store)


def test_unfinished_files_are_never_the_latest(mount: Mount, run: Path) -> None:
    (run / "step_1.pt").write_bytes(archive())
    (run / "step_2.pt").write_bytes(b"")
    (run / "step_3.pt").write_bytes(archive()[:2])
    (run / "step_4.ckpt").write_bytes(b"")
    (run / "step_5.pt").write_bytes(archive()[:-1])
    (run / "step_6").write_bytes(b"")
    assert latest(mount, run, "--link") == ["step_1.pt"]
    trainer = run / "trainer"
    for step in (500, 1000, 1500):
        directory = trainer / f"checkpoint-{step}"
        directory.mkdir(parents=True)
        for name in ("training_args.bin", "scheduler.pt", "optimizer.pt"):
            (directory / name).write_bytes(archive())
        (directory / "trainer_state.json").write_text("{}")
    (trainer / "checkpoint-1000/optimizer.pt").write_bytes(b"")
    (trainer / "checkpoint-1500/scheduler.pt").unlink()  # the job ended before it was written
    done = mount.cli("latest", str(trainer))
    assert done.stdout.startswith(f"{trainer}/checkpoint-500 (")
    assert "checkpoint-1000: skipped: optimizer.pt: it is empty" in done.stderr
    assert "checkpoint-1500: skipped: it has no scheduler.pt, which checkpoint-500" in done.stderr


def table(mount: Mount, path: Path) -> tuple[dict[str, list[str]], list[str]]:
    """Runs `ckptfs ls -v`. Returns complete, RAM, replicas and store by name, and the lines below the table."""
    *lines, _ = mount.cli("ls", "-v", str(path)).stdout.splitlines()
    assert lines[0].split()[:6] == ["size", "age", "complete", "RAM", "replicas", "store"]
    first, end, start = map(lines[0].index, ("complete", "files", "name"))
    rows = [line for line in lines[1:] if line[start - 2 : start] == "  "]
    cells = {line[start:].split()[0]: line[first:end].split() for line in rows}
    return cells, lines[1 + len(rows) :]


def test_checkpoints_in_the_store_are_checked_without_download(mount: Mount, run: Path) -> None:
    for step in range(20):
        (run / f"step_{step}.pt").write_bytes(archive(tensor_bytes=200_000))
    os.truncate(run / "step_19.pt", 500_000)
    mount.cli("wait", str(run), "--timeout", DEADLINE, "-q")
    mount.cli("evict", "-r", str(run))
    assert latest(mount, run) == ["step_18.pt"]
    rows, below = table(mount, run)
    assert list(rows) == [f"step_{step}.pt" for step in range(20)]
    assert rows["step_9.pt"] == ["yes", "no", "0", "yes"]
    assert rows["step_19.pt"] == ["no", "no", "0", "yes"]
    assert below == [
        "step_19.pt is not complete: it is truncated: the zip directory at the end is missing"
    ]
    entries = json.loads(mount.cli("ls", str(run), "--json").stdout)["entries"]
    assert {entry["memory_bytes"] for entry in entries} == {0}


def test_a_checkpoint_is_as_safe_as_its_least_safe_file(mount: Mount, run: Path) -> None:
    for step in (1, 2, 10):
        save(run / f"step_{step}")
    (run / "logs").mkdir()
    (run / "logs/a").write_text("a")
    (run / "notes").write_text("b")
    mount.cli("wait", str(run), "--timeout", DEADLINE, "-q")
    os.setxattr(run / "step_1", "user.ckptfs.persist", b"never")
    (run / "step_1/__0_0.distcp").write_bytes(os.urandom(100_000))
    mount.cli("evict", str(run / "step_2/__0_0.distcp"))
    mount.cli("latest", str(run), "--link")
    with open(run / "step_10/__0_0.distcp", "r+b"):
        rows, below = table(mount, run)
        assert rows == {
            "latest": [],
            "logs/": ["-", "yes", "0", "yes"],
            "notes": ["-", "yes", "0", "yes"],
            "step_1/": ["yes", "yes", "0", "skipped"],
            "step_2/": ["yes", "part", "0", "yes"],
            "step_10/": ["no", "yes", "0", "waiting"],
        }
        lines = mount.cli("ls", str(run)).stdout.splitlines()
        assert [re.split(" {2,}", line.strip())[2:] for line in (lines[0], *lines[4:7])] == [
            ["complete", "kept in", "name"],
            ["yes", "this node only, no upload", "step_1/"],
            ["yes", "store", "step_2/"],
            ["no", "this node only, upload next", "step_10/"],
        ]
        assert below == ["step_10 is not complete: __0_0.distcp: it is being written"]
    rows, below = table(mount, run / "step_1")
    assert rows["__0_0.distcp"] == ["yes", "yes", "0", "skipped"]
    lost = "step_1: complete; only in the memory of this node: lost if the node reboots"
    assert below == [lost]
    mount.cli("wait", str(run / "step_10"), "--timeout", DEADLINE, "-q")
    assert table(mount, run / "latest")[1] == ["step_10: complete; durable in the store"]
    (run / f"long-{'name' * 20}").touch()  # only this line is too long for a terminal
    widths = sorted(map(len, mount.cli("ls", str(run)).stdout.splitlines()))
    assert widths[-2] <= 80 < widths[-1]


def put(directory, *names):
    for name in names:
        (directory / name).parent.mkdir(parents=True, exist_ok=True)
        (directory / name).write_bytes(archive())


def test_latest_expects_the_habit_of_the_job_and_not_what_users_have_added(mount, run):
    def save_step(step, *names):
        put(run, *(f"step_{step}/{name}" for name in names))
        (run / "latest").write_text(f"step_{step}")
        mount.cli("wait", str(run), "--timeout", DEADLINE, "-q")

    for step in (1, 2):
        save_step(step, "model.pt", "optim.pt")
    shutil.rmtree(run / "step_1")
    put(run, "step_2/export.bin")
    save_step(3, "model.pt", "optim.pt")
    assert latest(mount, run) == ["step_3"]
    assert table(mount, run)[0]["step_3/"][0] == "yes"
    (run / "step_3/cut-off-export.pt").write_bytes(archive()[:-1])
    assert latest(mount, run) == ["step_3"]
    save_step(4, "model.pt")
    assert latest(mount, run) == ["step_3"]


def test_latest_ignores_runs_samples_and_best(mount, run):
    put(run, "epoch_5.pth", "best_epoch_1.pth", "grid_epoch_6.png", "from_step900/step_1.pt")
    assert latest(mount, run) == ["epoch_5.pth"]
    assert latest(mount, run / "from_step900") == ["step_1.pt"]
    assert table(mount, run)[0]["from_step900/"][0] == "-"


def test_latest_needs_the_files_of_all_rank_directories(mount, run):
    put(run, "rank_0/step_1.pt", "rank_1/step_1.pt", "rank_0/step_2.pt")
    assert latest(mount, run) == ["step_1.pt", "step_1.pt"]
    assert latest(mount, run / "rank_0") == ["step_1.pt"]
    assert table(mount, run)[0]["rank_0/step_2.pt"][0] == "no"


def test_an_index_knows_better_than_the_names_of_shards(mount, run):
    for step in (1, 2):
        (directory := run / f"step_{step}").mkdir()
        (directory / "m-00001-of-00002.bin").write_bytes(archive())
        index = {"weight_map": {"w": f"m-0000{step}-of-00002.bin"}}
        (directory / "m.bin.index.json").write_text(json.dumps(index))
    assert mount.cli("latest", str(run)).stdout.split()[0] == f"{run}/step_1"
