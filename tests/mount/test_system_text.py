"""Names and comments in the system's files may contain any bytes."""

import subprocess
import sys

from mount.system import fuse_device, memory, mounts
from mount.system.run_dir import RunDir

LATIN_1 = b"caf\xe9"
# the kernel cuts the name of a process after 15 bytes, also within a character
MAPS_FILES = """
import mmap, os, sys
open("/proc/self/comm", "wb", 0).write("обучение".encode()[:15])
libc = __import__("ctypes").CDLL(None)
for path in sys.argv[1:]:
    with open(path) as file:
        libc.mmap(0, 1, mmap.PROT_READ, mmap.MAP_SHARED, file.fileno(), 0)
print(flush=True)
sys.stdin.read()
"""


def test_memory_is_found_beside_any_mountpoint(tmp_path, monkeypatch):
    table, read = tmp_path / "mountinfo", memory._read
    table.write_bytes(b"1 2 0:3 / /media/%s rw - vfat /dev/sdb1 rw\n" % LATIN_1)
    monkeypatch.setattr(
        memory, "_read", lambda path: read(str(table) if path.endswith("mountinfo") else path)
    )
    assert memory.memory_limit_bytes() == memory.meminfo()["MemTotal"]


def test_mountpoint_keeps_a_carriage_return(tmp_path, monkeypatch):
    monkeypatch.setenv("CKPTFS_RUN_DIR", str(tmp_path))
    run = RunDir("name")
    run.path.mkdir()
    run.mountpoint_file.write_text("/ckpt\r")  # from a script with CRLF
    assert run.mountpoint() == "/ckpt\r"


def test_fuse_conf_may_have_any_comment(tmp_path, monkeypatch):
    (tmp_path / "fuse.conf").write_bytes(b"# %s\r\nuser_allow_other\r\n" % LATIN_1)
    monkeypatch.setattr(fuse_device, "FUSE_CONF", tmp_path / "fuse.conf")
    assert fuse_device._user_allow_other()


def test_user_of_a_mount_is_named_whatever_its_name(tmp_path):
    path = tmp_path / LATIN_1.decode(errors="surrogateescape")
    path.write_bytes(b"1")
    pipes = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE}
    with subprocess.Popen([sys.executable, "-c", MAPS_FILES, path], **pipes) as process:
        process.stdout.readline()
        assert mounts._uses(str(process.pid), str(tmp_path))
        assert mounts.describe_process(str(process.pid)).startswith("обучени")
