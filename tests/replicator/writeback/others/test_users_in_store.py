"""Users, colleagues and Slurm change a directory store while a job runs."""

import contextlib
import os
import shutil
import stat
import subprocess

import pytest

from fs.storage.base import ABSENT, StoreRefused
from fs.storage.directory.store import DirectoryStore
from tests.fs.storage.test_directory import names_below
from tests.fs.storage.test_shared_directory import FILE, LINK, NOBODY
from tests.replicator.writeback.others.test_arrivals import WatchingNode


@pytest.fixture
def node(tmp_path):
    node = WatchingNode(tmp_path)
    yield node
    node.close()


@pytest.fixture
def volume(tmp_path):
    (path := tmp_path / "big").mkdir()
    subprocess.run(
        ["mount", "-t", "tmpfs", "-o", f"gid={NOBODY},mode=2775", "none", path], check=True
    )
    yield path
    subprocess.run(["umount", "--lazy", path], check=True)


@pytest.mark.mount
@pytest.mark.parametrize("use_xattrs", [True, False])
def test_store_spans_filesystems(volume, use_xattrs):
    store = DirectoryStore(str(volume.parent), use_xattrs=use_xattrs)
    store.put("top", b"1", FILE)
    etags = {
        "big/new/small": store.put("big/new/small", b"1", FILE, ABSENT),
        "big/link": store.put("big/link", b"1", LINK),
        "big/in": store.copy("top", "big/in", FILE, None),
        "out": store.copy("big/in", "out", FILE, None),
    }
    upload_id = store.start("big/large", FILE, 5)
    parts = [(1, store.put_part("big/large", upload_id, 1, b"1"))]
    etags["big/large"] = store.complete("big/large", upload_id, parts)
    for key, etag in etags.items():
        data, info = store.read(key, 1)
        assert (data, info.etag) == (b"1", etag)
    assert sorted(path.name for path in volume.rglob("*")) == [
        "in",
        "large",
        "link",
        "new",
        "small",
    ]


def test_rights_that_are_revoked_in_the_store_do_not_return(node):
    def mode_of(name):
        return stat.S_IMODE((node.top / name).stat().st_mode)

    async def story():
        await node.mkdir("new")
        await node.write("result", b"1")
        await node.drained()
        (node.top / "new").chmod(0o700)
        (node.top / "result").chmod(0o600)
        for old, new in (("new", "done"), ("done", "final")):
            await node.rename(old, new)
            await node.write("result", new.encode())
            await node.drained()
            assert (mode_of(new), mode_of("result")) == (0o700, 0o600)
        await node.chmod("result", 0o640)
        await node.write("result", b"shared")
        await node.drained()
        assert mode_of("result") == 0o640

    node.play(story)


def test_job_moves_a_link_that_the_user_has_moved(node):
    async def story():
        await node.symlink("latest", b"two")
        await node.drained()
        (node.top / "latest").unlink()
        (node.top / "latest").symlink_to("one")
        await node.symlink("next", b"three")
        await node.rename("next", "latest")
        await node.drained()
        assert os.readlink(node.top / "latest") == "three"

    node.play(story)


def test_chmod_of_growing_output_is_no_conflict(node):
    async def story():
        (output := node.top / "slurm-7.out").write_bytes(b"one")
        await node.look()
        output.write_bytes(b"one two")
        await node.chmod(output.name, 0o660)
        await node.drained()
        await node.look()
        assert await node.read(output.name) == b"one two"
        assert stat.S_IMODE(output.stat().st_mode) == 0o660

    node.play(story)


def test_private_file_of_a_colleague_needs_no_confirmation(node, monkeypatch):
    def refuse(key):
        raise StoreRefused(key) from PermissionError()

    async def story():
        (node.top / "run/theirs").touch()
        await node.names("run")
        await node.write("ours", b"1")
        await node.drained()
        monkeypatch.setattr(node.store, "head", refuse)
        rows = [node.objects.get(key) for key in ("ours", "run/theirs")]
        assert list((await node.parts.uploads.object_check.check(rows)).unknown) == ["ours"]

    node.play(story)


async def save_steps(node, *steps):
    for step in steps:
        await node.mkdir(f"step_{step}")
        await node.write(f"step_{step}/model.data", bytes([step]) * 100_000)
        await node.drained()


@pytest.mark.parametrize("use_xattrs", [True, False])
def test_touch_against_a_purge_is_no_change(tmp_path, use_xattrs):
    node = WatchingNode(tmp_path, use_xattrs=use_xattrs)
    names = ["checked", "deleted", "edited", "renamed", "saved"]

    async def story():
        for name in names:
            await node.write(name, b"old")
        await node.drained()
        (node.top / "edited").write_bytes(b"odd")
        for name in names:
            os.utime(node.top / name, (5, 5))
        await node.unlink("deleted")
        await node.rename("renamed", "moved")
        await node.write("saved", b"new")
        await node.drained()
        assert names_below(node.top) == ["checked", "edited", "moved", "run", "saved"]
        assert (node.top / "saved").read_bytes() == b"new"
        assert not (await node.check(node.objects.all())).missing
        await node.look()
        assert [await node.read(name) for name in ("checked", "edited")] == [b"old", b"odd"]
        assert [(node.top / name).stat().st_mtime for name in ("checked", "moved")] == [5, 5]

    with contextlib.closing(node):
        node.play(story)


@pytest.mark.parametrize("is_covered", [True, False])
def test_safe_checkpoint_returns_unless_covered(node, is_covered):
    node.store.is_covered = is_covered

    async def story():
        await save_steps(node, 1, 2)
        for step in (1, 2):
            shutil.rmtree(node.top / f"step_{step}")
        await node.look()
        await node.drained()
        returned = [] if is_covered else ["step_2", "step_2/model.data"]
        assert names_below(node.top) == ["run", *returned]
        assert (await node.find("step_2") is None) == is_covered
        assert (await node.find("step_1") is None) == is_covered

    node.play(story)


@pytest.mark.parametrize("is_polled", [True, False])
def test_mount_follows_the_directory_that_it_covers(node, is_polled):
    node.store.is_covered = True

    async def story():
        for name in ("control.txt", "other.txt"):
            await node.write(name, b"go")
        await save_steps(node, 1, 2, 3)
        (node.top / "control.txt").write_bytes(b"stop")
        shutil.rmtree(node.top / "step_1")
        expected = names_below(node.top)
        await (node.look() if is_polled else node.check(node.objects.all()))
        await node.drained()
        assert sorted(await node.everything()) == names_below(node.top) == expected
        assert await node.read("control.txt") == b"stop"

    node.play(story)


@pytest.mark.parametrize("name", ["train.log", "new.txt", "n" * 255])
def test_both_versions_stay_in_a_covered_directory(node, name):
    node.store.is_covered = True

    async def story():
        await node.write("train.log", b"one")
        await node.drained()
        (node.top / name).write_bytes(b"one, theirs")
        await node.write(name, b"one, ours")
        await node.drained()
        ours, theirs = b"one, ours", b"one, theirs"
        if name == "train.log":  # both have only added to it, so it takes a rewrite
            ours, theirs = b"two, ours", b"one, theirs, ours"
            assert (node.top / name).read_bytes() == theirs
            await node.write(name, ours)
            await node.drained()
        assert (node.top / name).read_bytes() == ours
        assert [path.read_bytes() for path in node.top.glob(".*.conflict-*")] == [theirs]

    node.play(story)


@pytest.mark.parametrize("text", [b"2", b"22"])
def test_rewritten_file_moves_with_its_directory(node, text):
    async def story():
        (node.top / "run/eval.json").write_bytes(b"1")
        assert await node.read("run/eval.json") == b"1"
        (node.top / "next").write_bytes(text)
        (node.top / "next").replace(node.top / "run/eval.json")
        await node.rename("run", "done")
        await node.drained()
        await node.look()
        assert names_below(node.top) == ["done", "done/eval.json"]
        assert await node.read("done/eval.json") == text

    node.play(story)


@pytest.mark.parametrize("has_followed", [False, True])
def test_plain_file_stays_restricted_unless_the_job_shares_it(node, has_followed):
    async def story():
        (path := node.top / "result").write_bytes(b"0")
        path.chmod(0o644)
        await node.look()
        path.chmod(0o600)
        if has_followed:
            await node.look()
            await node.chmod("result", 0o644)
        for text in (b"1", b"2"):
            await node.write("result", text)
            await node.drained()
            assert path.read_bytes() == text
            assert stat.S_IMODE(path.stat().st_mode) == (0o644 if has_followed else 0o600)

    node.play(story)
