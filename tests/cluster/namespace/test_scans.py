"""A job looks for a marker in each of its checkpoints, while another node changes them."""

import os
import subprocess
from concurrent.futures import ThreadPoolExecutor

import pytest

COUNT = 16


def test_a_scan_reads_ahead_and_keeps_close_to_open(nodes):
    nodes.settings = "directory_cache_s = 10\nreplicas = 0\n"
    writer, reader = (nodes.add(name).path / "run" for name in "ab")
    markers = [f"job-{number}/state.json" for number in range(COUNT)]
    for marker in markers:
        (writer / marker).parent.mkdir(parents=True)
        (writer / marker).write_text("old")
    late, rewritten, replaced, deleted, polled, shared, claimed, relisted = markers[-8:]
    (writer / late).unlink()

    os.listdir(reader)
    assert all((reader / marker).exists() for marker in markers[:-8])
    (writer / late).write_text("new")
    (writer / rewritten).write_text("longer")
    (writer / "next").write_text("other")
    (writer / "next").rename(writer / replaced)
    for marker in (deleted, polled, shared, claimed, relisted):
        (writer / marker).unlink()

    assert (reader / late).exists()
    assert (reader / rewritten).read_text() == "longer"
    assert (reader / replaced).read_text() == "other"
    with pytest.raises(FileNotFoundError):
        (reader / deleted).read_text()
    (reader / polled).exists()
    assert not (reader / polled).exists()
    with ThreadPoolExecutor() as other_thread:
        assert not other_thread.submit((reader / shared).exists).result()
    open(reader / claimed, "x").close()
    os.listdir(reader)
    assert not (reader / relisted).exists()

    for change, has_worked in (
        (lambda path: path.chmod(0o600), lambda path: path.stat().st_mode & 0o777 == 0o600),
        (lambda path: os.utime(path, (7, 7)), lambda path: path.stat().st_mtime == 7),
        (
            lambda path: os.setxattr(path, "user.a", b""),
            lambda path: "user.a" in os.listxattr(path),
        ),
        (lambda path: os.link(path, reader / "link"), lambda path: path.stat().st_nlink == 2),
    ):
        os.listdir(reader)
        assert all((reader / marker).exists() for marker in markers[:6])
        (writer / "next").write_text("other")
        (writer / "next").rename(writer / markers[6])
        change(reader / markers[6])
        assert has_worked(writer / markers[6])


def test_only_stat_gets_early_answers(nodes, tmp_path):
    nodes.settings = "directory_cache_s = 10\nreplicas = 0\n"
    writer, reader = (nodes.add(name).path / "run" for name in "ab")
    markers = [f"step_{number}/state" for number in range(COUNT)]
    for marker in markers:
        (writer / marker).parent.mkdir(parents=True)
        (writer / marker).write_text("x")
    for command in ("cat */*", "tar c . | tar xO", f"cp -r . {tmp_path}; cat {tmp_path}/*/state"):
        assert subprocess.check_output(["sh", "-ec", command], cwd=reader) == b"x" * COUNT
    for top, _, names in os.walk(reader):
        for path in (reader / top / name for name in names):
            assert not path.is_symlink() and path.read_text() == "x"

    os.listdir(reader)
    assert all((reader / marker).exists() for marker in markers[:10])
    for marker in markers[10:]:
        (writer / marker).unlink()
    assert any((reader / marker).exists() for marker in markers[10:])
    subprocess.run(["rm", "-r", reader], check=True)
