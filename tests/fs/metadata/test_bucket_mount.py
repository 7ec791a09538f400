"""Tests a real mount with an empty arena on an object store that already holds files."""

import json
import os
import re
import signal
import stat
import subprocess
from collections import Counter
from collections.abc import Callable
from pathlib import Path

import pytest

from fs.storage.directory.store import DirectoryStore
from tests.support.harness import Mount
from tests.support.scrape import Scrape
from tests.support.waiting import DEADLINE, DEADLINE_S

MakeMount = Callable[..., Mount]


def sh(command: str, cwd: Path) -> str:
    done = subprocess.run(
        ["sh", "-ec", command],
        cwd=cwd,
        capture_output=True,
        text=True,
        timeout=DEADLINE_S,
        check=False,
    )
    assert done.returncode == 0, f"{command}: {done.stderr}"
    return done.stdout


@pytest.fixture
def kept(tmp_path: Path) -> Path:
    """Creates an object store directory with files written by other tools."""
    kept = tmp_path / "tier"
    for step in (100, 200):
        (kept / f"step_{step}").mkdir(parents=True)
        for rank in range(40):
            (kept / f"step_{step}" / f"rank{rank:02}.pt").write_bytes(os.urandom(5000))
    (kept / "latest").write_text("step_200")
    return kept


def durable(kept: Path) -> tuple[str, str]:
    return "--durable", f"file://{kept}"


def mounted(make_mount: MakeMount, kept: Path) -> Mount:
    return make_mount(size="256MiB", extra_args=durable(kept))


def test_command_line_tools_see_existing_files(make_mount: MakeMount, kept: Path) -> None:
    path = mounted(make_mount, kept).path
    assert sh("cat latest", path) == "step_200"
    assert sorted(os.listdir(path)) == ["latest", "step_100", "step_200"]
    assert sh("find . -type f | wc -l", path).strip() == "81"
    assert sh(f"diff -r . {kept} --exclude .ckptfs-tier && echo same", path) == "same\n"
    with pytest.raises(FileNotFoundError):
        os.stat(path / "nothing")
    with pytest.raises(FileExistsError):
        os.open(path / "step_100" / "rank07.pt", os.O_CREAT | os.O_EXCL | os.O_WRONLY)
    assert sh("rmdir step_100 2>&1 || echo $?", path).splitlines()[-1] == "1"


@pytest.fixture
def large(tmp_path: Path) -> Path:
    """Creates an object store directory with 3,000 files in 30 directories."""
    kept = tmp_path / "large"
    for number in range(3000):
        path = kept / f"step_{number // 100:02}" / f"shard{number % 100:02}"
        path.parent.mkdir(parents=True, exist_ok=True)
        path.write_bytes(b"x" * (number % 100))
    return kept


def ls(mount: Mount) -> list[str]:
    """Returns the output of `ls -l` without link counts, and without the times of directories."""
    text = sh("ls -lnR --time-style=full-iso", mount.path)
    shown = [re.sub(r"^(\S{10}) +\d+ ", r"\1 ", line) for line in text.splitlines()]
    return [re.sub(r"^(d.*) 20\d\d-.* ", r"\1 ", line) for line in shown if "total" not in line]


def requests(mount: Mount) -> Counter[str]:
    """Returns the number of requests to the store by operation, without those that renew the mount's claim."""
    found: Counter[str] = Counter()
    for family in Scrape.of(mount).families:
        if family.name == "ckptfs_tier_requests":
            for sample in family.samples:
                if sample.labels["operation"] not in ("put", "read"):
                    found[sample.labels["operation"]] += int(sample.value)
    return found


def test_only_ls_l_sends_a_request_for_each_file(make_mount: MakeMount, large: Path) -> None:
    symlink = {"ckptfs-kind": "symlink"}
    for step in range(30):
        DirectoryStore(str(large)).put(f"step_{step:02}/last", b"shard99", symlink)
    mount = mounted(make_mount, large)
    at_start = requests(mount)  # the search for other owners
    assert sh("find . | wc -l", mount.path).strip() == "3061"
    assert sh("find . -type f | wc -l", mount.path).strip() == "3000"
    assert sh("find . -type l | wc -l", mount.path).strip() == "30"
    sent = requests(mount)
    assert (sent - at_start)["list"] <= 32
    assert (sent - at_start)["head"] <= 30 + 30  # directories and symlinks

    assert os.stat(mount.path / "step_13/shard42").st_size == 42
    assert (requests(mount) - sent) == {"head": 1}

    ls(mount)
    assert requests(mount) - sent == {"head": 3000}, "readahead must not send extra requests"


@pytest.mark.long
def test_ls_l_shows_the_saved_attributes(make_mount: MakeMount, large: Path) -> None:
    mount = mounted(make_mount, large)
    sh(
        "mkdir new; ln -s ../step_07 new/link; echo 1 >new/file; chmod 750 step_07; chmod 600 step_07/shard0*;"
        " chown 12:34 step_07/*5; touch -d '2001-02-03 04:05:06.123456789' step_07/shard1*",
        mount.path,
    )
    listing = ls(mount)
    assert len(listing) > 3000
    mount.cli("wait", str(mount.path), "--until", "durable", "--timeout", DEADLINE)
    mount.umount()

    mount = mounted(make_mount, large)
    sh("find .", mount.path)
    assert ls(mount) == listing
    assert ls(mount) == listing


def test_a_new_worker_finishes_deletions_that_had_to_wait(
    make_mount: MakeMount, kept: Path
) -> None:
    mount = mounted(make_mount, kept)
    saves = "printf '%2000000s' x > export.pt"  # the deletions of a user would not wait
    sh(f"{saves} && rm -r step_100 step_200 && sleep 2", mount.path)
    assert list(kept.glob("step_*/*"))
    mount.wait_new_worker(mount.kill_worker())
    sh("ls && sleep 2", mount.path)
    mount.cli("wait", str(mount.path), "--until", "durable", "--timeout", DEADLINE)
    assert not list(kept.glob("step_*/*"))


def test_changes_reach_the_store_and_a_new_arena(make_mount: MakeMount, kept: Path) -> None:
    mount = mounted(make_mount, kept)
    wanted = (kept / "step_100" / "rank03.pt").read_bytes()
    sh(
        "mv step_100 old && chmod 700 old && rm old/rank04.pt && ln -s old/rank03.pt link"
        " && mkdir -p new/empty && printf other > latest && chmod 640 latest && rm -r step_200",
        mount.path,
    )
    os.kill(mount.worker_pid, signal.SIGKILL)
    assert sorted(os.listdir(mount.path)) == ["latest", "link", "new", "old"]
    assert (mount.path / "link").read_bytes() == wanted
    mount.cli("wait", str(mount.path), "--until", "durable", "--timeout", DEADLINE)
    mount.close()
    assert not (kept / "step_200").exists()

    again = mounted(make_mount, kept).path
    assert stat.S_IMODE(os.stat(again / "old").st_mode) == 0o700
    assert stat.S_IMODE(os.stat(again / "latest").st_mode) == 0o640
    assert (again / "latest").read_text() == "other"
    assert os.readlink(again / "link") == "old/rank03.pt"
    assert (again / "link").read_bytes() == wanted
    assert sorted(os.listdir(again)) == ["latest", "link", "new", "old"]
    assert os.listdir(again / "new") == ["empty"]
    assert len(os.listdir(again / "old")) == 39


def test_verify_reads_every_copy(make_mount: MakeMount, kept: Path) -> None:
    store = DirectoryStore(str(kept))
    mount = mounted(make_mount, kept)
    (mount.path / "mine").write_bytes(b"m" * 100_000)
    mount.cli("wait", str(mount.path), "--until", "durable", "--timeout", DEADLINE)
    done = mount.cli("verify", str(mount.path), "--json", "--all")
    results = {each["path"]: each for each in json.loads(done.stdout)["results"]}
    assert len(results) == 82
    info = store.head("mine")
    before = os.stat(kept / "mine")
    with open(kept / "mine", "r+b") as file:
        file.seek(500)
        file.write(b"x")
    os.utime(kept / "mine", ns=(before.st_atime_ns, before.st_mtime_ns))
    assert store.head("mine").etag == info.etag
    done = mount.cli("verify", str(mount.path), check=False)
    assert done.returncode == 1
    assert "damaged" in done.stdout and "mine" in done.stdout


def test_second_mount_on_a_prefix_is_refused(make_mount: MakeMount, kept: Path) -> None:
    first = mounted(make_mount, kept)
    with pytest.raises(PermissionError):
        (first.path / ".ckptfs-tier").mkdir()
    with pytest.raises(AssertionError, match=rf"belongs to mount {first.run_dir}/.* --take-over"):
        mounted(make_mount, kept)
    first.kill_supervisor()
    second = mounted(make_mount, kept)  # no waiting time, since the first one is dead
    (second.path / "f").write_bytes(b"f")
    second.cli("wait", str(second.path))
    second.umount()
    refused = first.cli("mount", str(first.path), "--name", first.name, *durable(kept), check=False)
    assert "--set-aside" in refused.stderr
    first.mount(extra_args=(*durable(kept), "--set-aside"))
    assert (first.path / "f").read_bytes() == b"f"


def test_empty_arena_shows_what_another_mount_saved(make_mount: MakeMount, tmp_path: Path) -> None:
    """An arena that was mounted when the store was empty must not answer that the store is still empty."""
    kept = tmp_path / "tier"
    kept.mkdir()
    first = mounted(make_mount, kept)
    assert os.listdir(first.path) == []
    first.umount(discard=False)
    second = mounted(make_mount, kept)
    (second.path / "latest").write_text("step_1")
    second.umount()
    first.mount(extra_args=durable(kept))
    assert (first.path / "latest").read_text() == "step_1"
    assert os.listdir(first.path) == ["latest"]
