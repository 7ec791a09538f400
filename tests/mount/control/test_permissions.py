"""Permissions of other users on a mount of root."""

import contextlib
import importlib
import io
import json
import os
import re
import socket
import stat
import threading
from collections.abc import Callable, Iterator
from pathlib import Path

import pytest

from fs.errors import CkptfsError
from mount.cli import main
from mount.control import server
from mount.protocol import client, permissions, wire
from mount.protocol.errors import TooManyCommands
from mount.protocol.requests import LsRequest
from mount.system.unix_socket import short_address
from tests.fs.checkpoints.test_checkpoint_formats import archive
from tests.fs.posix.lib import in_child
from tests.mount.control.lib import request_of
from tests.support.disk import Disk, MakeMount
from tests.support.harness import Mount
from tests.support.scrape import Scrape
from tests.support.waiting import wait_until

pytestmark = pytest.mark.mount
ALICE, BOB, TEAM = 70001, 70002, 70003
FOR_OTHERS = {"control.sock", "state.json", "mountpoint", "metrics.port"}


@pytest.fixture
def shared(make_mount: MakeMount, tmp_path: Path) -> tuple[Mount, Disk]:
    """A mount where everybody can save, with files of alice. Others cannot read all of them."""
    disk = Disk(tmp_path)
    mount = make_mount(extra_args=("--mode", "1777", "--owner", f":{TEAM}", *disk.option))

    def save() -> None:
        os.umask(0o022)
        for directory, mode in (("run", 0o755), ("team", 0o750), ("secret", 0o700)):
            path = mount.path / directory / "step_1"
            path.mkdir(parents=True)
            (path / "model.pt").write_bytes(archive())
            os.chown(path.parent, -1, TEAM)
            path.parent.chmod(mode)

    in_child(save, ALICE, groups=(TEAM,))
    return mount, disk


def as_user(mount: Mount, uid: int, groups: tuple[int, ...] = ()) -> Callable[..., tuple[int, str]]:
    """Returns a function that runs `ckptfs ARGS` as this user and returns exit status and output."""
    for module in main.MODULES:
        importlib.import_module(module)  # the user may not be able to read the sources

    def ckptfs(*args: str) -> tuple[int, str]:
        def run() -> tuple[int, str]:
            os.environ["CKPTFS_RUN_DIR"] = str(mount.run_dir)
            os.chdir("/")
            output = io.StringIO()
            with contextlib.redirect_stdout(output), contextlib.redirect_stderr(output):
                status = main.run(main.cli, list(args))
            return status, output.getvalue()[-30000:]

        status, output = in_child(run, uid, groups=groups)
        return int(status), str(output)

    return ckptfs


def refusal(mount: Mount, uid: int, command: str, path: str) -> str:
    """Sends a command directly to the control socket as this user. Returns the error, or ""."""
    with acting_as(uid):
        try:
            client.ask(
                mount.run_dir / mount.name / "control.sock", request_of(command, path.encode())
            )
        except CkptfsError as error:
            return str(error)
    return ""


@contextlib.contextmanager
def acting_as(uid: int) -> Iterator[None]:
    """Opens connections as this user inside of the block."""
    os.seteuid(uid)
    try:
        yield
    finally:
        os.seteuid(0)


def test_users_can_query_files_that_they_can_read(shared: tuple[Mount, Disk]) -> None:
    mount, disk = shared
    root = mount.path.stat()
    assert (stat.S_IMODE(root.st_mode), root.st_gid) == (0o1777, TEAM)
    bob = as_user(mount, BOB)
    top, run, team = (str(mount.path / name) for name in ("", "run", "team"))
    for command in ("ls", "latest", "wait", "verify", "unsaved", "policy"):
        status, output = bob(command, run)
        assert status == 0, (command, output)
    for command in ("ls", "wait", "verify", "unsaved", "policy"):
        assert not refusal(mount, BOB, command, "run/step_1/model.pt"), command
        for path in ("secret", "secret/step_1/model.pt", "secret/none"):
            assert "permission denied" in refusal(mount, BOB, command, path), (command, path)
    assert refusal(mount, BOB, "verify", "") == "permission denied: secret"
    for args in (("status", top), ("status",), ("ls", "--json", top), ("top", top, "--once")):
        status, output = bob(*args)
        assert status == 0, output
        assert mount.name in output
    assert bob("ls", team)[0] != 0
    assert as_user(mount, BOB, (TEAM,))("ls", team)[0] == 0

    # errors show the names of files only to users who can list them
    disk.go_offline()
    in_child(lambda: (mount.path / "secret" / "new.pt").write_bytes(b"n"), ALICE)
    wait_until(lambda: mount.ask("status")["durable"]["troubles"], "a failed upload")
    assert "secret/new.pt" in mount.cli("unsaved", top).stdout
    for command, *options in (("unsaved",), ("top", "--once"), ("status", "--json")):
        output = bob(command, top, *options)[1]
        assert "new.pt" not in output
        assert permissions.HIDDEN in output
    disk.go_online()


def test_only_the_mounts_owner_can_change_it(shared: tuple[Mount, Disk]) -> None:
    mount, _ = shared
    alice = as_user(mount, ALICE)
    top, run = str(mount.path), str(mount.path / "run")
    for args in (("evict", "-r", run), ("umount", top), ("restart", top), ("config", "show", top)):
        status, output = alice(*args)
        assert status == 1, (args, output)
        assert "root" in output, (args, output)
    for command in ("evict", "scrub", "drain", "access", "rules"):
        assert "only root may use this command" in refusal(mount, ALICE, command, "run")
    assert "another user" in refusal(mount, BOB, "peek", "run/step_1/model.pt")
    private = mount.run_dir / mount.name
    names = os.listdir(private)
    with acting_as(ALICE):
        readable = {
            name for name in names if os.access(private / name, os.R_OK, effective_ids=True)
        }
    assert readable == FOR_OTHERS & set(names)


def test_one_user_cannot_block_the_control_socket(shared: tuple[Mount, Disk]) -> None:
    mount, _ = shared
    with contextlib.ExitStack() as held:
        with acting_as(ALICE):
            for _ in range(server.USER_CLIENTS):
                idle = held.enter_context(socket.socket(socket.AF_UNIX))
                idle.connect(str(mount.run_dir / mount.name / "control.sock"))
        assert "too many commands" in refusal(mount, ALICE, "status", "")
        assert not refusal(mount, BOB, "status", "")
        assert not refusal(mount, 0, "status", "")


def test_refusal_of_unread_request_is_reported(tmp_path: Path) -> None:
    """The server closes the connection while the client is still sending."""
    address = tmp_path / "control.sock"

    def refuse(listener: socket.socket) -> None:
        with listener.accept()[0] as connection:
            connection.sendall(wire.encode_reply(TooManyCommands("too many commands")) + b"\n")

    with socket.socket(socket.AF_UNIX) as listener:
        with short_address(address) as short:
            listener.bind(short)
        listener.listen()
        thread = threading.Thread(target=refuse, args=(listener,))
        thread.start()
        with pytest.raises(CkptfsError, match="too many commands"):
            client.ask(address, LsRequest(bytes(1_000_000)))
        thread.join()


def test_names_of_lost_files_are_hidden_from_other_users(shared: tuple[Mount, Disk]) -> None:
    mount, disk = shared
    top = str(mount.path)
    mount.cli("wait", top)
    mount.cli("evict", "-r", str(mount.path / "secret"))
    (disk.path / "secret/step_1/model.pt").unlink()
    assert refusal(mount, BOB, "wait", "").startswith(f"{permissions.HIDDEN}: lost")
    assert refusal(mount, ALICE, "wait", "").startswith("secret/step_1/model.pt: lost")
    assert "secret/step_1" in str(mount.ask("status")["warnings"])
    _, output = as_user(mount, BOB)("status", top)
    assert "lost files: 1" in output
    assert "secret" not in output
    (mount.path / "secret/step_1/model.pt").unlink()


@pytest.mark.parametrize(
    ("private", "answer"),
    [
        ("step_2/model.pt", "the store has the newest save, but ckptfs cannot tell"),
        ("last.ckpt", "the store has the newest save, but ckptfs cannot tell"),
        ("step_2", "cannot tell, the files of the newest save cannot be listed"),
    ],
)
def test_a_save_that_cannot_be_read_is_not_called_incomplete(shared, private, answer):
    mount, _ = shared
    run, bob = mount.path / "run", as_user(mount, BOB)
    newest = run / ("last.ckpt" if private == "last.ckpt" else "step_2/model.pt")
    newest.parent.mkdir(exist_ok=True)
    newest.write_bytes(archive())
    os.utime(run / "step_1/model.pt", (60, 60))
    (run / private).chmod(0o700)
    mount.cli("wait", str(mount.path))
    text = " ".join(bob("status", str(run))[1].split())
    assert answer in text and "is not complete" not in text and "no complete" not in text
    assert "this node only" not in bob("ls", str(run))[1]
    assert '"complete": false' not in bob("ls", "--json", str(run))[1]


def test_all_runs_are_shown_without_the_names_that_modes_hide(shared):
    mount, _ = shared
    mount.cli("wait", str(mount.path))
    report = json.loads(mount.cli("status", "--json", str(mount.path)).stdout)
    assert {(run["run"], run["uid"], run["in_store"]["name"]) for run in report["runs"]} == {
        (name, ALICE, "step_1") for name in ("run", "team", "secret")
    }
    for command in (("status",), ("top", "--once")):
        _, text = as_user(mount, BOB, (TEAM,))(*command, str(mount.path))
        assert re.search(rf"^team +{ALICE}( +step_1 \(\w+\)){{3}} ", text, re.MULTILINE), text
        assert "secret" not in text and "you may not list: 1" in text
    scrape = Scrape.of(mount)
    assert "secret" not in scrape.text and 'run="team"' not in scrape.text
    for name in ("run", "(hidden)"):
        assert scrape.value("ckptfs_run_memory_bytes", run=name, user=str(ALICE))
