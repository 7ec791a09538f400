"""What a lost owner, a network filesystem or damage leaves in a store stops no later job."""

import os

import pytest

from fs.storage.base import HIDDEN, MANIFESTS, OWNER_KEY, StoreFailed
from fs.storage.directory.directories import STAGING
from fs.storage.directory.store import DirectoryStore
from replicator.writeback.transfer.remains import UPLOADS_KEY
from tests.support.tiers import mostly_long
from tests.support.virtual.cluster import run
from tests.support.virtual.node import LARGE_BYTES
from tests.support.virtual.writer import Process

DAMAGES = {
    "huge": lambda path: os.truncate(path, 4 << 30),
    "no text": lambda path: path.write_bytes(b'{"format":1,"series":"\xff"}'),
    "a pipe": lambda path: (path.unlink(), os.mkfifo(path)),
    "a directory": lambda path: (path.unlink(), path.mkdir()),
}


@pytest.mark.parametrize("damage", mostly_long(DAMAGES, "huge"))
def test_damaged_records_stop_no_upload(tmp_path, damage):
    async def story(cluster):
        cluster.store = DirectoryStore(str(tmp_path))
        cluster.is_job = cluster.covers_store = True
        for step in (1, 2):
            node = await cluster.add()
            await Process(node).write(f"step_{step}/model.pt", bytes(100_000))
            await cluster.until((tmp_path / f"step_{step}/model.pt").exists)
            assert not (await node.umount()).unsaved
            for name in ("lessons", "retention", "intents/1", "unfinished/1") if step == 1 else ():
                cluster.store.put(f"{MANIFESTS}{name}.json", b"{}", {})
            for path in list((tmp_path / HIDDEN).rglob("*")):
                if path.is_file() and path != tmp_path / OWNER_KEY and path.name != "lock":
                    DAMAGES[damage](path)

    run(story, has_store=True, cluster="")


@pytest.mark.parametrize("nodes", mostly_long([1, 3], 1))
def test_next_owner_of_a_bucket_aborts_only_uploads_of_ckptfs(nodes):
    async def story(cluster):
        cluster.is_job, store = True, cluster.store
        process = Process([await cluster.add() for _ in range(nodes)][-1])
        await process.begin("step_1/optim.pt", b"so the save has no end")
        await process.write(key := "step_1/model.pt", bytes(2 * LARGE_BYTES))
        await cluster.until(lambda: store.uploads(key))
        await cluster.sleep(1)
        foreign = store.start(key, {}, 5 << 20)
        for node in cluster.nodes:
            node.power_off()
        assert len(store.uploads(key)) == 2
        await cluster.add(cluster="")
        await cluster.sleep(10)
        assert [upload.upload_id for upload in store.uploads(key)] == [foreign]
        assert UPLOADS_KEY not in [one.key for one in store.list(MANIFESTS).objects]

    run(story, has_store=True, **({"cluster": ""} if nodes == 1 else {}))


@pytest.mark.parametrize("name", [".nfs00000000012abc0000000001", ".nfs.conf"])
def test_directory_goes_although_nfs_keeps_its_open_files(tmp_path, name):
    store = DirectoryStore(str(tmp_path))
    for key in (keys := ["step_3/", "step_3/model/", "step_3/model/a.pt"]):
        store.put(key, b"", {})
    (tmp_path / keys[1] / name).touch()
    for key in reversed(keys):
        store.delete(key)
    assert (tmp_path / "step_3").exists() == (is_of_user := name == ".nfs.conf")
    store.abort_others("", ())
    assert len(list(tmp_path.rglob(name))) == is_of_user


def test_only_an_upload_whose_start_was_interrupted_is_removed(tmp_path, monkeypatch):
    store, uploads = DirectoryStore(str(tmp_path)), tmp_path / ".ckptfs-tier/uploads"
    started, interrupted = (store.start("a.pt", {}, 8) for _ in range(2))
    (uploads / interrupted / "about").unlink()
    create = store._directories.create_at_home

    def create_and_sweep(*arguments):
        create(*arguments)
        store.abort_unstarted("a.pt")

    monkeypatch.setattr(store._directories, "create_at_home", create_and_sweep)
    starting = store.start("b.pt", {}, 8)
    assert {path.name for path in uploads.iterdir()} == {started, starting}


@pytest.mark.parametrize("is_deleted", [False, True])
def test_only_a_deleted_directory_goes_with_its_staging_directory(tmp_path, is_deleted):
    store, staged = DirectoryStore(str(tmp_path)), f"old/step/{STAGING}{'0' * 16}/"
    for key in ("old/", "old/step/", staged):
        store.put(key, b"", {})
    for key in ("old/", "old/step/") if is_deleted else ():
        store.delete(key)
    store.remove_staged(staged, ())
    assert (tmp_path / "old").exists() == (tmp_path / "old/step").exists() == (not is_deleted)


def test_an_interrupted_abort_can_be_repeated(tmp_path, monkeypatch):
    store = DirectoryStore(str(tmp_path))
    aborted, other = (store.start("a.pt", {}, 8) for _ in range(2))
    with monkeypatch.context() as patch:
        patch.setattr("shutil.rmtree", lambda *_, **__: None)  # the worker dies here
        store.abort("a.pt", aborted)
    store.abort("a.pt", aborted)
    assert os.listdir(tmp_path / ".ckptfs-tier/uploads") == [other]


@pytest.mark.parametrize("step", ["make_staging", "create_at_home"])
def test_a_start_that_another_node_removes_can_be_repeated(tmp_path, monkeypatch, step):
    store, other = (DirectoryStore(str(tmp_path)) for _ in range(2))
    call = getattr(store._directories, step)

    def call_and_sweep(*arguments):
        call(*arguments)
        other.abort_unstarted("a.pt")

    with monkeypatch.context() as patch, pytest.raises(StoreFailed):
        patch.setattr(store._directories, step, call_and_sweep)
        store.start("b.pt", {}, 8)
    repeated = store.start("b.pt", {}, 8)
    assert os.listdir(tmp_path / ".ckptfs-tier/uploads") == [repeated]
