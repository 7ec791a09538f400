"""The commands mount, umount, status and ls, and their error messages."""

import contextlib
import errno
import itertools
import json
import os
import pwd
import shutil
import signal
import sqlite3
import subprocess
import sys
import threading
import time
from collections.abc import Callable, Iterator
from pathlib import Path

import pytest

from mount.system import mounts
from tests.support import harness
from tests.support.harness import REPO_ROOT, Mount, mounts_under
from tests.support.waiting import DEADLINE_S, wait_until

pytestmark = pytest.mark.mount
MakeMount = Callable[..., Mount]
NOBODY = pwd.getpwnam("nobody").pw_uid


@pytest.fixture
def prepared() -> Iterator[Mount]:
    """The directories and the environment of a mount that is not mounted yet."""
    mount = Mount.prepare(lane="plain")
    yield mount
    mount.close()


def refused(mount: Mount, *args: str, code: int) -> str:
    """Runs `ckptfs ARGS`, which must fail with exit status *code*, and returns the single line of stderr."""
    done = mount.cli(*args, check=False)
    assert done.returncode == code, (done.returncode, done.stdout, done.stderr, mount.log())
    lines = done.stderr.strip().splitlines()
    assert len(lines) == 1, done.stderr
    return lines[0]


def test_mount_twice_is_busy(make_mount: MakeMount) -> None:
    mount = make_mount()
    (mount.path / "a").write_text("a")
    message = refused(mount, "mount", str(mount.path), code=4)
    assert "already mounted" in message
    assert str(mount.path) in message
    other = mount.base / "other"
    other.mkdir()
    message = refused(mount, "mount", str(other), "--name", mount.name, code=4)
    assert "choose another --name" in message
    assert (mount.path / "a").read_text() == "a"


def test_remount_after_crash_hides_no_files(
    make_mount: MakeMount,
) -> None:
    mount = make_mount()
    stopped = threading.Event()
    written: set[str] = set()

    def train() -> None:
        for number in itertools.count():
            if stopped.is_set():
                return
            with contextlib.suppress(OSError):  # until the next mount
                (mount.path / str(number % 500)).write_text("x")
                written.add(str(number % 500))

    training = threading.Thread(target=train)
    training.start()
    try:
        for _ in range(2):
            mount.kill_supervisor()
            mount.mount()
    finally:
        stopped.set()
        training.join(DEADLINE_S)
    assert written <= set(os.listdir(mount.path))
    # at most one dead mount is left, until umount
    assert len([m for m in mounts_under(mount.path) if m[1].startswith("fuse")]) <= 2
    mount.umount()
    assert mounts_under(mount.path) == []
    assert os.listdir(mount.path) == []


def test_nonempty_directory(prepared: Mount) -> None:
    (prepared.path / "precious").write_text("p")
    message = refused(prepared, "mount", str(prepared.path), "--size", "64MiB", code=1)
    assert "not empty" in message
    assert "--nonempty" in message
    prepared.mount(size="64MiB", extra_args=("--nonempty",))
    assert os.listdir(prepared.path) == []
    prepared.umount()
    assert (prepared.path / "precious").read_text() == "p"


@pytest.mark.parametrize(
    ("args", "code", "words"),
    [
        (("--size", "900TiB"), 1, "of RAM"),
        (("--size", "12 parsecs"), 2, "8GiB"),
        (("--size", "1KiB"), 2, "at least"),
        (("--size", "150%"), 2, "at most 100"),
        (("--name", "a/b"), 2, "must be"),
        (("--name", ".."), 2, "must be"),
        (("--mode", "rwx"), 2, "1777"),
        (("--owner", ":no-such-group"), 2, "no such user or group"),
        (("--require-passthrough", "--force-plain"), 2, "contradict"),
        (("--config", "/nonexistent.toml"), 2, "No such file"),
    ],
)
def test_bad_settings(prepared: Mount, args: tuple[str, ...], code: int, words: str) -> None:
    assert words in refused(prepared, "mount", str(prepared.path), *args, code=code)
    assert mounts_under(prepared.base) == []


@pytest.mark.parametrize(
    ("text", "words"),
    [
        ("sise = '1GiB'\n", "unknown key 'sise'"),
        ("size = 5\n", "size: expected a string"),
        ("size = \n", "Invalid value"),
        ("hang_timeout_s = -1.0\n", "must be"),
    ],
)
def test_bad_config_file(prepared: Mount, text: str, words: str) -> None:
    config = prepared.base / "c.toml"
    config.write_text(text)
    message = refused(prepared, "mount", str(prepared.path), "--config", str(config), code=2)
    assert words in message
    assert "c.toml" in message


def test_flags_override_the_config_file(prepared: Mount) -> None:
    config = prepared.base / "c.toml"
    config.write_text("size = '128MiB'\nforce_plain = true\n")
    name = ("--name", prepared.name, "--config", str(config))
    message = prepared.cli("mount", str(prepared.path), *name, "--size", "64MiB").stdout
    assert "a crash of the machine loses them" in message
    status = prepared.status()
    assert status["lane"] == "plain"
    assert status["arena"]["size_bytes"] == 64 << 20


def test_missing_and_wrong_mountpoint(prepared: Mount) -> None:
    missing = prepared.base / "missing"
    assert "mkdir -p" in refused(prepared, "mount", str(missing), code=1)
    file = prepared.base / "file"
    file.write_text("")
    assert "not a directory" in refused(prepared, "mount", str(file), code=1)
    for command in ("umount", "restart", "status"):
        assert "no ckptfs" in refused(prepared, command, str(prepared.base), code=3)
    assert "not on a ckptfs" in refused(prepared, "ls", str(prepared.base), code=3)


def test_without_dev_fuse(prepared: Mount) -> None:
    command = (
        f"mount -t tmpfs none /dev && {sys.executable} -m mount.cli.main mount {prepared.path}"
    )
    done = subprocess.run(
        ["unshare", "--mount", "sh", "-c", command],
        env=prepared.env,
        cwd="/",
        capture_output=True,
        text=True,
        timeout=DEADLINE_S,
        check=False,
    )
    assert done.returncode == 1
    assert "modprobe fuse" in done.stderr
    assert len(done.stderr.splitlines()) == 1


def test_root_without_cap_sys_admin(prepared: Mount) -> None:
    """As in a container: mounting fails with an explanation, and leaves nothing."""
    command = f"{sys.executable} -m mount.cli.main mount {prepared.path} --name {prepared.name}"
    done = subprocess.run(
        ["capsh", "--drop=cap_sys_admin", "--", "-c", command],
        env=prepared.env,
        cwd="/",
        capture_output=True,
        text=True,
        timeout=DEADLINE_S,
        check=False,
    )
    assert done.returncode == 1
    assert "CAP_SYS_ADMIN" in done.stderr
    assert len(done.stderr.splitlines()) == 1
    assert mounts_under(prepared.base) == []


@pytest.mark.long
def test_failed_start_leaves_only_its_log(prepared: Mount) -> None:
    broken = prepared.base / "broken"
    broken.mkdir()
    (broken / "libfuse3.so.3").write_text("not a library")
    prepared.env["LD_LIBRARY_PATH"] = str(broken)
    prepared.prefix = ("env",)  # forks of a warm process have loaded the library already
    args = ("mount", str(prepared.path), "--name", prepared.name, "--size", "64MiB")
    message = refused(prepared, *args, code=1)
    private = prepared.run_dir / prepared.name
    assert str(private / "log") in message
    assert "libfuse3.so.3: file too short" in prepared.log()
    assert mounts_under(prepared.base) == []
    assert os.listdir(private) == ["log"]
    assert json.loads(prepared.cli("status", "--json").stdout)["mounts"] == []
    assert prepared.cli(*args, "--foreground", check=False).returncode == 1
    assert mounts_under(prepared.base) == []
    assert os.listdir(private) == ["log"]
    del prepared.env["LD_LIBRARY_PATH"]
    prepared.mount(size="64MiB")


@pytest.mark.parametrize("number", [signal.SIGINT, signal.SIGTERM, signal.SIGKILL])
@pytest.mark.parametrize("moment", ["lock", "control.sock", "mounted"])
def test_interrupted_mount_leaves_nothing(
    prepared: Mount, moment: str, number: signal.Signals
) -> None:
    private = prepared.run_dir / prepared.name
    command = [sys.executable, "-m", "mount.cli.main", "mount", str(prepared.path)]
    command += ["--size", "64MiB", "--name", prepared.name]
    sign = private / ("control.sock" if moment == "mounted" else moment)
    while True:  # until the command is stopped before it can confirm the mount
        process = subprocess.Popen(command, env=prepared.env, stderr=subprocess.PIPE, text=True)
        wait_until(sign.exists, moment, interval_s=0.001)
        process.send_signal(signal.SIGSTOP)
        if not os.path.ismount(prepared.path):
            break
        process.send_signal(signal.SIGCONT)
        process.communicate(timeout=DEADLINE_S)
        prepared.cli("umount", str(prepared.path), "--discard")
    if moment == "mounted":
        wait_until(lambda: str(prepared.path) in Path("/proc/mounts").read_text(), moment, 0.001)
    process.send_signal(number)
    process.send_signal(signal.SIGCONT)
    message = process.communicate(timeout=DEADLINE_S)[1]
    if process.returncode == 0:  # the answer of the supervisor has come before the signal
        assert prepared.answers()
        return
    if number == signal.SIGKILL:
        wait_until(lambda: not prepared.pids(), "the end of its processes")
    else:
        assert (process.returncode, message.strip()) == (130, "ckptfs: interrupted")
    assert prepared.pids() == []
    if (moment, number) == ("lock", signal.SIGKILL):
        # without a supervisor nothing removes the empty arena, which the next mount uses
        assert not os.path.ismount(prepared.path)
        return
    assert mounts_under(prepared.base) == []
    assert number == signal.SIGKILL or not private.exists()


def test_busy_umount_names_its_users(make_mount: MakeMount) -> None:
    mount = make_mount()
    with open(mount.path / "held", "wb", buffering=0) as held:
        message = refused(mount, "umount", str(mount.path), "--timeout", "0.3", code=4)
        assert f"pid {os.getpid()}" in message
        held.write(b"x")
        supervisor = mount.supervisor_pid
        os.kill(supervisor, signal.SIGTERM)  # detached, but works until its last user has closed it
        wait_until(lambda: not os.path.ismount(mount.path), "detached")
        held.write(b"y")
    wait_until(lambda: not harness.pid_alive(supervisor), "the supervisor's end")
    mount.mount()
    assert (mount.path / "held").read_bytes() == b"xy"


def test_umount_names_other_mount_namespaces(make_mount: MakeMount) -> None:
    mount = make_mount()
    (mount.path / "f").write_bytes(b"x")
    # like a container that was started while it was mounted, without propagation
    command = ["unshare", "--mount", "--propagation", "private", "sh", "-c", "echo; exec sleep 60"]
    with subprocess.Popen(command, stdout=subprocess.PIPE) as other:
        assert other.stdout is not None
        other.stdout.readline()
        message = refused(mount, "umount", str(mount.path), "--timeout", "0.3", code=5)
        other.kill()
    assert "mount namespace of" in message
    assert f"(pid {other.pid})" in message
    mount.cli("umount", mount.name)


def test_forced_umount(make_mount: MakeMount) -> None:
    mount = make_mount()
    held = os.open(mount.path / "held", os.O_WRONLY | os.O_CREAT)
    mount.cli("umount", str(mount.path), "--force", "--timeout", "1")
    assert not os.path.ismount(mount.path)
    with pytest.raises(OSError) as failed:
        os.close(held)
    # The kernel aborts a request that it has queued before the daemon closes the device, and refuses later ones.
    assert failed.value.errno in (errno.ECONNABORTED, errno.ENOTCONN)


def test_arena_is_kept_resized_and_discarded(make_mount: MakeMount) -> None:
    mount = make_mount(size="256MiB")
    (mount.path / "a").write_bytes(os.urandom(100 << 20))
    data = (mount.path / "a").read_bytes()
    message = mount.cli("umount", str(mount.path)).stdout
    assert "stay in RAM (100" in message
    assert "--discard" in message
    assert mount.status()["state"] == "unmounted"
    too_small = ("mount", str(mount.path), "--name", mount.name, "--size", "64MiB")
    assert "choose a larger --size" in refused(mount, *too_small, code=1)
    mount.mount(size="512MiB")
    assert mount.status()["arena"]["size_bytes"] == 512 << 20
    assert (mount.path / "a").read_bytes() == data
    mount.umount(discard=True)
    assert mounts_under(mount.base) == []
    assert not (mount.run_dir / mount.name).exists()
    mount.mount()
    assert os.listdir(mount.path) == []


def test_never_touches_a_mount_of_another_run_directory(
    make_mount: MakeMount, prepared: Mount
) -> None:
    mount = make_mount()
    (mount.path / "a").write_text("a")
    for command in ("status", "umount", "restart", "ls"):
        assert "CKPTFS_RUN_DIR" in refused(prepared, command, str(mount.path), code=1)
    assert f"{mount.path}: mounted by another user" in prepared.cli("status").stdout
    prepared.name = mount.name
    prepared.mount(size="64MiB")
    prepared.umount(discard=False)
    # an unmounted arena whose last mountpoint was the same path
    (prepared.run_dir / prepared.name / "mountpoint").write_text(str(mount.path))
    for target in (str(mount.path), str(prepared.path)):
        prepared.cli("umount", target, "--discard", "--force", check=False)
        assert (mount.path / "a").read_text() == "a"
    prepared.cli("umount", prepared.name, "--discard")  # by name
    assert not (prepared.run_dir / prepared.name).exists()
    assert (mount.path / "a").read_text() == "a"


def test_discard_does_not_trust_the_mount_table(prepared: Mount) -> None:
    """Every user can mount with any source, so root must not delete the directory that it names."""
    precious = prepared.base / "precious" / "lock"
    precious.parent.mkdir()
    precious.write_text("p")
    (precious.parent / "mountpoint").write_text(str(prepared.path))
    prepared.run_dir.mkdir()
    # mounts like fusermount3 does for the user nobody
    fd = os.open("/dev/fuse", os.O_RDWR)
    options = f"fd={fd},rootmode=40000,user_id={NOBODY},group_id={NOBODY}"
    mounts.mount("ckptfs:../precious", str(prepared.path), mounts.FUSE_TYPE, 0, options)
    os.close(fd)
    message = refused(prepared, "umount", str(prepared.path), "--discard", "--force", code=1)
    assert "sudo -u nobody ckptfs" in message
    assert precious.read_text() == "p"
    assert len(mounts_under(prepared.path)) == 1


def test_default_name_does_not_reuse_another_paths_files(prepared: Mount) -> None:
    paths = [prepared.base / "a-b", prepared.base / "a" / "b"]
    for path in paths:
        path.mkdir(parents=True)
    prepared.cli("mount", str(paths[0]), "--size", "64MiB")
    (paths[0] / "f").write_text("f")
    prepared.cli("umount", str(paths[0]))
    message = refused(prepared, "mount", str(paths[1]), "--size", "64MiB", code=4)
    assert f"already has the files of {paths[0]}" in message
    prepared.cli("umount", str(paths[0]), "--discard")


def test_status_and_ls(make_mount: MakeMount) -> None:
    mount = make_mount()
    (mount.path / "d").mkdir()
    (mount.path / "d" / "data").write_bytes(b"x" * 100_000)
    (mount.path / "d" / os.fsdecode(b"odd\xff\n")).write_bytes(b"")
    os.symlink("data", mount.path / "d" / "sym")
    status = mount.status()
    assert (status["files"], status["directories"]) == (3, 2)
    assert status["arena"]["used_bytes"] >= 100_000
    assert mount.name in mount.cli("status").stdout
    below = str(mount.path / "d" / "data")
    assert json.loads(mount.cli("status", below, "--json").stdout)["name"] == mount.name
    assert "no ckptfs mount" in refused(mount, "umount", below, code=3)
    mount.cli("wait", below, "--until", "local")
    listed = json.loads(mount.cli("ls", str(mount.path / "d"), "--json").stdout)
    entries = {entry["name"]: entry for entry in listed["entries"]}
    assert set(entries) == {"data", "odd\\udcff\n", "sym"}
    assert entries["data"]["size_bytes"] == 100_000
    assert entries["data"]["memory_bytes"] >= 100_000
    assert entries["data"]["state"] == "local"
    backing = Path(listed["arena"]) / str(entries["data"]["ino"])
    assert backing.read_bytes() == b"x" * 100_000
    with open(mount.path / "d" / "data", "ab"):
        table = mount.cli("ls", str(mount.path / "d" / "data")).stdout
    assert "it is being written" in table
    # without an object store nothing is durable, empty files included
    (mount.path / "step_1").mkdir()
    (mount.path / "step_1/done").touch()
    (mount.path / "step_1/data").write_bytes(b"x")
    assert "step_1 (memory, 2 files" in mount.cli("latest", str(mount.path)).stdout
    assert "no such file" in refused(mount, "ls", str(mount.path / "nope"), code=1)


def test_ls_of_many(make_mount: MakeMount) -> None:
    mount = make_mount()
    for number in range(2500):
        (mount.path / str(number)).touch()
    listed = json.loads(mount.cli("ls", str(mount.path), "--json").stdout)
    assert {entry["name"] for entry in listed["entries"]} == {str(n) for n in range(2500)}


def test_run_directory_may_have_a_long_path(prepared: Mount) -> None:
    """bind(2) and connect(2) accept only 107 bytes."""
    prepared.run_dir = prepared.base / ("d" * 60) / ("e" * 60)
    prepared.env["CKPTFS_RUN_DIR"] = str(prepared.run_dir)
    prepared.mount(size="64MiB")
    assert "mounted" in prepared.cli("status", str(prepared.path)).stdout
    prepared.umount()


def test_foreground_ends_with_ctrl_c(prepared: Mount) -> None:
    command = [sys.executable, "-m", "mount.cli.main", "mount", str(prepared.path), "--foreground"]
    command += ["--size", "64MiB", "--name", prepared.name]
    with open(prepared.base / "err", "wb") as err:
        process = subprocess.Popen(
            command, env=prepared.env, cwd="/", stderr=err, start_new_session=True
        )
    try:
        wait_until(lambda: os.path.ismount(prepared.path), "mounted")
        (prepared.path / "a").write_text("a")
        children = Path(f"/proc/{process.pid}/task/{process.pid}/children")
        wait_until(lambda: len(children.read_text().split()) > 1, "a starting standby")
        time.sleep(0.1)  # it is importing modules now
        os.killpg(process.pid, signal.SIGINT)  # as a terminal does
        assert process.wait(DEADLINE_S) == 0
    finally:
        process.kill()
        process.wait()
    assert not os.path.ismount(prepared.path)
    message = (prepared.base / "err").read_text()
    assert "mounted" in message
    assert "Traceback" not in message


def test_damaged_and_foreign_index(make_mount: MakeMount) -> None:
    mount = make_mount()
    (mount.path / "a").write_bytes(b"bytes that must not be erased")
    mount.umount(discard=False)
    private = mount.run_dir / mount.name
    index = private / "index" / "index.sqlite"
    database = sqlite3.connect(index)
    database.execute("PRAGMA wal_checkpoint(TRUNCATE)")  # the worker is killed, not closed
    database.close()
    whole = index.read_bytes()
    damages = {
        "garbage": os.urandom(len(whole)),
        "torn": whole[:1024] + os.urandom(2048) + whole[3072:],
        "foreign": whole[:68] + b"\0\0\0\7" + whole[72:],
        "newer": whole[:60] + b"\0\0\0\x63" + whole[64:],
        "empty": b"",
    }
    for suffix in ("-wal", "-shm"):
        Path(f"{index}{suffix}").unlink(missing_ok=True)
    args = ("mount", str(mount.path), "--name", mount.name, "--size", "1GiB")
    for kind, damage in damages.items():
        index.write_bytes(damage)
        message = refused(mount, *args, code=1)
        assert "index.sqlite" in message, kind
        assert "--set-aside" in message, kind
        assert index.read_bytes() == damage, kind
        assert not os.path.ismount(mount.path)
    mount.cli(*args, "--set-aside")
    assert os.listdir(mount.path) == []
    [aside] = mount.run_dir.glob(f"{mount.name}.aside-*")
    kept = [path.read_bytes() for path in (aside / "arena" / "data").iterdir()]
    assert kept == [b"bytes that must not be erased"]
    mount.umount()
    index_aside = aside / "index" / "index.sqlite"
    index_aside.write_bytes(whole)
    mount.cli("mount", str(mount.path), "--name", aside.name, "--size", "1GiB")
    assert (mount.path / "a").read_bytes() == b"bytes that must not be erased"


@pytest.fixture
def mount_helper() -> Iterator[Path]:
    """Installs the helpers for mount(8) and umount(8), and restores the previous files at the end."""
    paths = [Path(f"/sbin/{name}.fuse.ckptfs") for name in ("mount", "umount")]
    before = {path: path.read_bytes() for path in paths if path.exists()}
    environment = os.environ | {"PYTHONPATH": str(REPO_ROOT)}
    subprocess.run(
        [sys.executable, "-m", "mount.cli.main", "install-helper"], env=environment, check=True
    )
    yield paths[0]
    for path in paths:
        path.unlink()
    for path, script in before.items():
        path.write_bytes(script)
        path.chmod(0o755)


def test_mount_8_and_fstab(prepared: Mount, mount_helper: Path) -> None:
    options = f"size=64MiB,force_plain,nofail,name={prepared.name},mode=1777,owner=nobody"
    target = str(prepared.path)
    run = {"env": prepared.env, "check": True, "timeout": 60, "cwd": "/"}
    subprocess.run(["mount", "-t", "fuse.ckptfs", "ckptfs", target, "-o", options], **run)
    assert prepared.status()["lane"] == "plain"
    assert prepared.status()["arena"]["size_bytes"] == 64 << 20
    root = prepared.path.stat()
    assert (root.st_mode & 0o7777, root.st_uid) == (0o1777, NOBODY)
    subprocess.run(["umount", target], **run)
    fstab = prepared.base / "fstab"
    fstab.write_text(f"ckptfs {target} fuse.ckptfs {options},_netdev 0 0\n")
    # immediately: the previous supervisor may still be exiting
    subprocess.run(["mount", "--fstab", str(fstab), target], **run)
    (prepared.path / "a").write_text("a")
    wrong = options + ",sise=1GiB"
    wrong_run = run | {"check": False, "capture_output": True, "text": True}
    subprocess.run(["umount", target], **run)
    done = subprocess.run(
        ["mount", "-t", "fuse.ckptfs", "ckptfs", target, "-o", wrong], **wrong_run
    )
    assert done.returncode != 0
    assert "sise" in done.stderr


# the libraries of a mount without an object store
LIBRARIES = """
attr attrs click idna msgspec outcome prometheus_client pyfuse3* rich sniffio sortedcontainers trio
typing_extensions.py xxhash cryptography* cffi _cffi_backend* hpack urllib3
""".split()


def readable_python(home: Path) -> tuple[str, Path]:
    """Returns an interpreter and a copy of the libraries that every user can read (a checkout can be in /root)."""
    libraries = home / "lib"
    libraries.mkdir()
    installed = Path(pytest.__file__).parent.parent
    found = [path for pattern in LIBRARIES for path in installed.glob(pattern)]
    for path in (*found, *(REPO_ROOT / package for package in ("fs", "replicator", "mount"))):
        if path.is_dir():
            shutil.copytree(path, libraries / path.name)
        else:
            shutil.copy(path, libraries)
    version = "python{}.{}".format(*sys.version_info)
    return shutil.which(version, path="/usr/bin:/usr/local/bin") or sys.executable, libraries


@pytest.fixture
def nobody() -> pwd.struct_passwd:
    return pwd.getpwnam("nobody")


def test_as_a_user_without_root(prepared: Mount, nobody: pwd.struct_passwd) -> None:
    """Without CAP_SYS_ADMIN, fusermount3 mounts, and the plain lane is used."""
    if shutil.which("fusermount3") is None:
        pytest.fail("fusermount3 is missing (package fuse3)")
    state = Path(f"/dev/shm/ckptfs-test-{os.getpid()}")
    state.mkdir()
    home = prepared.base / "home"
    home.mkdir()
    for path in (state, home):
        os.chown(path, nobody.pw_uid, nobody.pw_gid)
    python, libraries = readable_python(home)
    environment = prepared.env | {
        "CKPTFS_RUN_DIR": str(state / "run"),
        "CKPTFS_UNSAVED_DIR": str(state / "unsaved"),
        "PYTHONPATH": str(libraries),
        "PYTHONDONTWRITEBYTECODE": "1",
    }

    def as_nobody(*command: str, check: bool = True) -> subprocess.CompletedProcess[str]:
        done = subprocess.run(
            [
                "setpriv",
                f"--reuid={nobody.pw_uid}",
                f"--regid={nobody.pw_gid}",
                "--clear-groups",
                "--",
                *command,
            ],
            env=environment,
            cwd="/",
            capture_output=True,
            text=True,
            timeout=DEADLINE_S,
            check=False,
        )
        assert done.returncode == 0 or not check, done.stderr + done.stdout
        return done

    ckptfs = (python, "-m", "mount.cli.main")
    target = home / "mnt"
    device_mode = os.stat("/dev/fuse").st_mode
    try:
        as_nobody("mkdir", str(target))
        os.chmod("/dev/fuse", 0o600)
        done = as_nobody(*ckptfs, "mount", str(target), check=False)
        assert done.returncode == 1
        assert "chmod 666 /dev/fuse" in done.stderr
        os.chmod("/dev/fuse", 0o666)
        done = as_nobody(*ckptfs, "mount", str(target), "--require-passthrough", check=False)
        assert done.returncode == 1
        assert "CAP_SYS_ADMIN" in done.stderr
        [private] = (state / "run").iterdir()
        assert os.listdir(private) == ["log"]
        as_nobody(*ckptfs, "mount", str(target), "--size", "32MiB")
        status = json.loads(as_nobody(*ckptfs, "status", str(target), "--json").stdout)
        assert status["lane"] == "plain"
        script = f"""
import errno, os
p = {str(target)!r}
open(p + "/a", "wb").write(b"x" * 20_000_000)
try:
    open(p + "/b", "wb", buffering=0).write(b"y" * 20_000_000)
    f = open(p + "/b", "ab", buffering=0)
    while True: f.write(b"y" * 1_000_000)
except OSError as e:
    assert e.errno == errno.ENOSPC, e
assert open(p + "/a", "rb").read() == b"x" * 20_000_000
used = os.statvfs(p)
assert used.f_blocks * used.f_frsize == 32 << 20
os.unlink(p + "/a")
open(p + "/b", "wb").write(b"z" * 20_000_000)
assert open(p + "/b", "rb").read() == b"z" * 20_000_000
"""
        as_nobody(python, "-c", script)
        as_nobody(*ckptfs, "umount", str(target))
        as_nobody(*ckptfs, "mount", str(target), "--size", "32MiB")
        assert as_nobody("head", "-c", "3", str(target / "b")).stdout == "zzz"
        assert as_nobody("ls", str(target)).stdout == "b\n"
        as_nobody(*ckptfs, "umount", str(target), "--discard")
        assert not (state / "run").exists() or os.listdir(state / "run") == []
    finally:
        os.chmod("/dev/fuse", device_mode)
        as_nobody(*ckptfs, "umount", str(target), "--force", "--discard", check=False)
        harness.detach(str(target))
        for pid in harness.pids_carrying(str(state)):
            harness.kill_pid(pid)
        time.sleep(0.1)
        shutil.rmtree(state, ignore_errors=True)


def test_store_must_not_overlap_the_mountpoint(prepared: Mount) -> None:
    """The mount would wait for itself forever."""
    inside = prepared.path / "tier"
    inside.mkdir()
    for store in (inside, prepared.path, prepared.path.parent):
        message = refused(
            prepared,
            "mount",
            str(prepared.path),
            "--nonempty",
            "--durable",
            f"file://{store}",
            code=1,
        )
        assert "its store" in message
        assert "choose another directory" in message
