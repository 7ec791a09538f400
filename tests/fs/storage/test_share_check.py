"""The empty mountpoint of a share is not taken for a directory store."""

import os
import random
import re
import shutil
import subprocess
from pathlib import Path

import pytest

from fs.mount_table import MountInfo, mount_infos, mount_unit
from fs.storage.base import HIDDEN, StoreRefused
from fs.storage.directory import share_check
from fs.storage.directory.share_check import ShareMissing, accept_store, fstab_mountpoints
from fs.storage.directory.store import DirectoryStore
from tests.support import harness


class Machine:
    """A machine with its own fstab, units and notes. `point` is the mountpoint of the directory `export`."""

    def __init__(self, top: Path) -> None:
        self.top, self.fstab = top, top / "fstab"
        self.point, self.export = top / "a share", top / "export"
        self.units, self.state = top / "units", top / "lib"
        for path in (self.point / "run", self.export / "run", self.units, self.state):
            path.mkdir(parents=True)

    def declare(self, point, options="defaults") -> None:
        escaped = str(point).replace(" ", r"\040")
        self.fstab.write_text(f"LABEL=root / ext4 rw 0 1\nnas:/x {escaped} nfs {options} 0 0\n")

    def bind(self, source: Path, target: Path) -> None:
        if os.geteuid():
            pytest.skip("mounts need root")
        target.mkdir(exist_ok=True)
        subprocess.run(["mount", "--bind", source, target], check=True)

    def mount_new(self, kind: str, target: Path) -> None:
        if os.geteuid():
            pytest.skip("mounts need root")
        subprocess.run(["mount", "-t", kind, "none", target], check=True)

    def notes(self) -> list[Path]:
        return list(self.state.rglob("store-*"))


@pytest.fixture
def machine(tmp_path, monkeypatch):
    machine = Machine(tmp_path)
    monkeypatch.setattr(share_check, "FSTAB", str(machine.fstab))
    monkeypatch.setattr(share_check, "SYSTEM_STATE", str(machine.state))
    folders = [name.replace("/etc/systemd/system", "") for name in share_check.UNIT_FOLDERS]
    monkeypatch.setattr(share_check, "UNIT_FOLDERS", [f"{machine.units}{f}" for f in folders])
    yield machine
    for info in reversed(mount_infos()):
        if Path(info.target).is_relative_to(tmp_path):
            harness.detach(info.target)


def refusal(store, *node_folder, kind=ShareMissing) -> str:
    with pytest.raises(StoreRefused) as caught:
        accept_store(str(store), *node_folder)
    assert caught.type is kind
    return str(caught.value)


def follow_remedy(text: str) -> None:
    subprocess.run(re.findall(r": (rm .*)$", text)[0], shell=True, check=True)


@pytest.mark.parametrize("options", ["defaults", "noauto", "nofail,x-systemd.automount"])
@pytest.mark.parametrize("store", ["a share", "a share/run", "a share/missing/run", "link"])
def test_fstab_shows_a_missing_share(machine, store, options):
    (machine.top / "link").symlink_to("a share/run")
    (machine.point / HIDDEN).mkdir()  # from an earlier mistake
    machine.declare(f"{machine.point}//", options)
    text = refusal(machine.top / store)
    assert f"not mounted on {machine.point};" in text and str(machine.fstab) in text


def test_fstab_may_name_the_mountpoint_through_a_link(machine):
    (machine.top / "link").symlink_to("a share")
    machine.declare(machine.top / "link")
    refusal(machine.point / "run")


@pytest.mark.parametrize("other", ["a", "a share 2", "a share/run/below"])
def test_other_mountpoints_do_not_matter(machine, other):
    machine.declare(machine.top / other)
    accept_store(str(machine.point / "run"))


@pytest.mark.parametrize("folder", [".", "remote-fs.target.wants"])
def test_a_unit_shows_a_missing_share_unless_it_is_masked(machine, folder):
    unit = machine.units / folder / mount_unit(str(machine.point))
    unit.parent.mkdir(exist_ok=True)
    unit.write_text("[Mount]\n")
    assert str(unit) in refusal(machine.point / "run")
    unit.unlink()
    unit.symlink_to("/dev/null")
    accept_store(str(machine.point / "run"))


@pytest.mark.parametrize("seed", range(20))
def test_any_mountpoint_is_read_from_fstab(machine, seed):
    rng = random.Random(seed)
    lines, expected = [], []
    for _ in range(30):
        name = b"/" + bytes(rng.choices(b"ab9#\\ \t\n\xc3\xa9\xff", k=rng.randint(1, 40)))
        escaped = b"".join(
            b"\\%03o" % byte if byte in b"\\ \t\n" or rng.random() < 0.2 else bytes([byte])
            for byte in name
        )
        fields = [
            b"nas:/x",
            escaped + b"/" * rng.randint(0, 2),
            b"nfs",
            b"x" * rng.randint(1, 5000),
        ]
        line = rng.choice([b" ", b"\t", b" \t "]).join(fields[: rng.randint(3, 4)])
        lines += [rng.choice([b"", b"  "]) + line, rng.choice([b"", b"#" + line, b" # " + line])]
        lines.append(rng.choice([b"/swap none swap sw", b"word", b"\\777 \\777"]))
        expected.append(os.fsdecode(name))
    machine.fstab.write_bytes(b"\n".join(lines))
    assert fstab_mountpoints() == expected


@pytest.mark.mount
def test_an_opened_store_refuses_until_its_share_arrives(machine):
    machine.declare(machine.point)
    store = DirectoryStore(str(machine.point))
    with pytest.raises(ShareMissing):
        store.put("file", b"x", {})
    assert os.listdir(machine.point) == ["run"]
    machine.bind(machine.export, machine.point)
    store.put("file", b"x", {})
    assert (machine.export / "file").exists()


@pytest.mark.mount
def test_a_volume_below_a_stale_entry_is_a_store(machine):
    machine.declare(machine.point)
    machine.bind(machine.export, machine.point / "run")
    accept_store(str(machine.point / "run"))


@pytest.mark.mount
def test_a_bind_mount_of_the_empty_mountpoint_is_no_store(machine):
    machine.declare(machine.point)
    machine.bind(machine.point / "run", early := machine.top / "early")
    refusal(early)
    machine.mount_new("tmpfs", machine.point)
    refusal(early)  # it still shows the local disk


@pytest.mark.mount
@pytest.mark.parametrize("is_root", [True, False])
def test_a_machine_remembers_a_share_without_fstab(machine, monkeypatch, is_root):
    if not is_root:
        monkeypatch.setattr(share_check, "SYSTEM_STATE", "/nonexistent")
        monkeypatch.setenv("HOME", str(machine.state))
    (machine.point / HIDDEN).mkdir()
    for _ in range(2):  # each has another device number
        machine.mount_new("tmpfs", machine.point)
        accept_store(str(machine.point))
        harness.detach(str(machine.point))
        text = refusal(machine.point)
    assert len(machine.notes()) == 1
    accept_store(str(machine.point / "run"))  # a new store
    follow_remedy(text)
    accept_store(str(machine.point))


@pytest.mark.mount
def test_a_container_and_its_host_have_the_same_store(machine):
    machine.bind(machine.point, machine.point)
    accept_store(str(machine.point))
    harness.detach(str(machine.point))
    accept_store(str(machine.point))


@pytest.mark.mount
def test_an_empty_volume_of_another_kind_is_no_store(machine):
    machine.mount_new("ramfs", machine.point)
    accept_store(str(machine.point))
    machine.mount_new("tmpfs", machine.point)
    refusal(machine.point, kind=StoreRefused)
    (machine.point / HIDDEN).mkdir()  # the store was copied
    accept_store(str(machine.point))


def test_only_a_node_refuses_a_store_that_was_created_anew(machine):
    store, node = machine.point, machine.top / "node"
    accept_store(str(store), node)
    shutil.rmtree(store / "run")
    accept_store(str(store), node)
    store.rename(machine.top / "old")
    store.mkdir()
    accept_store(str(store))
    follow_remedy(refusal(store, node, kind=StoreRefused))
    accept_store(str(store), node)


@pytest.mark.mount
def test_notes_are_bounded_and_may_be_damaged(machine, monkeypatch):
    monkeypatch.setattr(share_check, "MAX_NOTES", 2)
    machine.mount_new("tmpfs", machine.point)
    for name, damage in zip("abcd", ("", "7", "[1]", "[1, 2, 3, 4]"), strict=True):
        (store := machine.point / name).mkdir()
        accept_store(str(store))
        for note in machine.notes():
            note.write_text(damage)
        accept_store(str(store))
    assert len(machine.notes()) == 2


def test_an_automount_that_fails_is_no_store(machine, monkeypatch):
    trigger = MountInfo("0:99", "/", str(machine.point), "autofs", "systemd-1")
    monkeypatch.setattr(share_check, "mount_infos", lambda: [*mount_infos(), trigger])
    assert "automount" in refusal(machine.point / "run")


@pytest.mark.mount
def test_a_store_may_be_created_anew_on_its_share(machine):
    machine.mount_new("tmpfs", machine.point)
    for _ in range(2):
        (store := machine.point / "run").mkdir()
        accept_store(str(store))
        store.rmdir()


@pytest.mark.mount
def test_one_remedy_lets_a_node_move_its_store(machine):
    machine.bind(machine.export, machine.point)
    accept_store(str(machine.point), node := machine.top / "a node")
    harness.detach(str(machine.point))
    follow_remedy(refusal(machine.point, node))
    accept_store(str(machine.point), node)


@pytest.mark.mount
def test_a_new_directory_on_a_new_share_may_have_an_old_path(machine):
    for kind in ("tmpfs", "ramfs"):
        machine.mount_new(kind, machine.point)
        (machine.point / "run").mkdir()
        accept_store(str(machine.point / "run"))


def test_jobs_do_not_displace_the_note_of_a_mount(machine, monkeypatch):
    monkeypatch.setattr(share_check, "MAX_NOTES", 1)
    machine.bind(machine.export, machine.point)
    accept_store(str(machine.point))
    for name in "ab":
        (machine.point / name).mkdir()
        accept_store(str(machine.point / name), is_job=True)
    harness.detach(str(machine.point))
    with pytest.raises(ShareMissing):
        accept_store(str(machine.point))
