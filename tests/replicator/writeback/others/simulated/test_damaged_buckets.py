"""A manifest names a file that the bucket lacks, as 0.7.0 could leave it. New mounts say so. On the virtual clock."""

import msgspec
import pytest

from fs.storage.base import MANIFESTS
from fs.storage.intents import INTENTS, Intent, NameChange
from mount.cli.checkpoints.run_text import headline
from mount.node.warnings import keeper_warnings
from replicator.writeback.others import checkpoint_check
from tests.replicator.writeback.others.simulated.test_deleted_objects import (
    keys_in,
    lines_of,
    newest,
    row_of,
    save,
)
from tests.support.virtual.cluster import run
from tests.support.virtual.commands import rows_of, status_of

pytestmark = pytest.mark.slow

SAFETENSORS = [f"model-0000{n}-of-00002.safetensors" for n in (1, 2)]
LAYOUTS = {  # the last file is lost
    "dcp": ("__0_0.distcp", "__1_0.distcp", ".metadata"),
    "safetensors": (*SAFETENSORS, "model.safetensors.index.json"),
    "unknown": ("left.blob", "right.blob", "toc.index.json"),
}
NUMBERED, FIXED = ("run/step_1", "run/step_2"), ("run/last", "run/last")


def after_loss(story, directories, names, *, nodes=1, is_damaged=True, before=None):
    """Saves on one mount, and loses it. Then plays *story* with new mounts of the bucket."""

    async def start(cluster):
        await save(old := await cluster.add(cluster=""), *directories, names=names)
        if before is not None:
            await before(old)
        old.power_off()
        if is_damaged:
            cluster.store.delete(f"{directories[-1]}/{names[-1]}")
        await cluster.sleep(100)
        members = [
            await cluster.add(**({} if nodes > 1 else {"cluster": ""})) for _ in range(nodes)
        ]
        await story(cluster, members)

    run(start, has_store=True)


def changes_since(cluster, count):
    changes = cluster.store.history[count:]
    return [one for one in changes if one.key.startswith(("run", f"{MANIFESTS}series/"))]


@pytest.mark.parametrize(
    ("layout", "directories", "nodes"),
    [
        ("dcp", FIXED, 1),
        ("dcp", NUMBERED, 2),
        ("safetensors", NUMBERED, 1),
        ("safetensors", FIXED, 2),
        ("unknown", NUMBERED, 1),
        ("unknown", FIXED, 1),
    ],
)
def test_a_new_mount_names_the_damage_and_changes_nothing(layout, directories, nodes):
    names, path = LAYOUTS[layout], directories[-1]
    warning = f"{path}/: a checkpoint is damaged: the store lacks {names[-1]}"

    async def story(cluster, members):
        count = len(cluster.store.history)
        await cluster.sleep(5)
        for node in members:
            assert warning in "".join(keeper_warnings(node.parts, ""))  # without any command
            assert (await lines_of(node)).count(warning) == 1
            assert (await row_of(node, path)).complete is False
            assert not any(row.complete for row in await rows_of(node, path))
            assert await newest(node) == ("step_1" if directories == NUMBERED else None)
            for asked in ("run", path):
                status = await status_of(node, asked)
                assert not headline(status)[0].startswith("safe")
                assert status.in_store is None or status.in_store.name == "step_1"
        await members[0].chmod(f"{path}/{names[0]}", 0o644)  # the keeper now follows the series
        await members[0].ask("wait")
        await cluster.sleep(1000)
        assert not changes_since(cluster, count)
        assert warning in await lines_of(members[-1])

    after_loss(story, directories, names, nodes=nodes)


@pytest.mark.parametrize("remedy", ["copy", "save", "delete"])
def test_the_warning_ends_with_the_damage(remedy):
    names = LAYOUTS["unknown"]

    async def story(cluster, members):
        [node] = members
        assert "damaged" in await lines_of(node)
        if remedy == "delete":
            await node.remove("run/step_2")
        else:
            await save(node, "run/step_2", names=names[-1:] if remedy == "copy" else names)
        assert "damaged" not in await lines_of(node)
        assert await newest(node, "durable") == ("step_1" if remedy == "delete" else "step_2")

    after_loss(story, NUMBERED, names)


def test_the_job_goes_on_beside_a_damaged_checkpoint():
    names = LAYOUTS["unknown"]

    async def story(cluster, members):
        await save(node := members[0], "run/step_3", names=names)
        assert headline(await status_of(node, "run"))[0].startswith("safe")
        [manifest] = keys_in(cluster, f"{MANIFESTS}series/")
        assert b"step_3" in cluster.store.read(manifest, 1 << 20)[0]
        assert (await row_of(node, "run/step_2")).complete is False

    after_loss(story, NUMBERED, names)


def test_the_warning_follows_a_renamed_checkpoint():
    async def story(cluster, members):
        [node] = members
        assert "run/last/: a checkpoint is damaged" in await lines_of(node)
        await node.rename("run/last", "run/prev")
        assert "run/prev/: a checkpoint is damaged" in await lines_of(node)

    after_loss(story, FIXED, LAYOUTS["unknown"])


def test_a_command_finds_damage_that_the_start_has_not(monkeypatch):
    monkeypatch.setattr(checkpoint_check, "MAX_SERIES", 1)

    async def story(cluster, members):
        await cluster.sleep(5)
        assert not keeper_warnings(members[0].parts, "")
        assert await newest(members[0]) == "step_1"

    after_loss(story, NUMBERED, LAYOUTS["unknown"], before=lambda old: save(old, "new/step_1"))


def test_a_user_learns_nothing_of_a_private_checkpoint():
    async def hide(old):
        await old.chmod("run", 0o700)
        await old.ask("wait")

    async def story(cluster, members):
        assert (await members[0].ask("confirm")).damaged
        assert not (await members[0].ask("confirm", uid=1234)).damaged
        assert not (await members[0].ask("status", uid=1234, confirms=True)).status["warnings"]

    after_loss(story, NUMBERED, LAYOUTS["unknown"], before=hide)


@pytest.mark.parametrize("waits", [False, True])
@pytest.mark.parametrize("removed", ["", "run/step_2/right.blob", "run/step_2"])
def test_an_undamaged_bucket_gets_no_warning(removed, waits):
    async def tidy(old):
        if removed:
            await old.remove(removed)
        await (old.ask("wait") if waits else old._clock.sleep(200))

    async def story(cluster, members):
        await cluster.sleep(5)
        assert "damaged" not in await lines_of(members[0])
        assert not (await members[0].ask("confirm", "run")).damaged

    after_loss(story, NUMBERED, LAYOUTS["unknown"], is_damaged=False, before=tidy)


def test_the_warning_about_an_interrupted_upload_ends(monkeypatch):
    monkeypatch.setattr("mount.node.warnings.SHOWN_S", 100.0)

    async def story(cluster):
        cluster.store.put("run/done.txt", b"1", {})
        changes = [
            NameChange("run/done.txt", meta={"a": "1"}, data=b"1"),
            NameChange("run/traj.bin", meta={"a": "1"}, has_contents=False),
        ]
        intent = Intent.of([], changes, is_whole=True)
        cluster.store.put(f"{INTENTS}x.json", msgspec.json.encode(intent), {})
        node = await cluster.add()
        for is_shown in (True, False):
            await cluster.sleep(60)
            warnings = (await node.ask("status")).status["warnings"]
            assert ("interrupted before run/traj.bin" in str(warnings)) == is_shown

    run(story, has_store=True, cluster="")
