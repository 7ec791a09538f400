"""Tests of the notes in a directory."""

import os

import pytest

from fs.storage.boards import DirectoryBoard, PrivateBoard


@pytest.fixture(params=["shared", "private"])
def board(tmp_path, request):
    (path := tmp_path / "board").mkdir(0o700)
    return DirectoryBoard(path) if request.param == "shared" else PrivateBoard(path, lambda: None)


def test_note_appears_as_a_whole_with_its_time(board):
    board.write("note", "1")
    with board.writing("note", b"2") as fd:
        os.utime(fd, (7, 7))
        assert (board.names(), board.peek("note", int)[0]) == ({"note"}, 1)
    assert board.peek("note", int) == (2, 7 * 10**9)


def test_failed_write_leaves_only_the_old_note(board):
    board.write("note", "1")
    with pytest.raises(OSError, match="quota"), board.writing("note", b"2"):
        raise OSError("quota")
    assert (os.listdir(board.path), board.peek("note", int)[0]) == (["note"], 1)


def test_unreadable_note_is_not_a_missing_one(board, tmp_path):
    (target := tmp_path / "target").write_text("1")
    (board.path / "link").symlink_to(target)
    os.mkfifo(board.path / "pipe")
    board.write("torn", "[")
    assert [board.peek(name, int) for name in board.names()] == [(None, -1)] * 3
    assert board.peek("missing", int) == (None, 0)
    board.write("link", "2")
    assert target.read_text() == "1"


def test_only_a_public_note_is_for_other_users(tmp_path):
    board = DirectoryBoard(tmp_path)
    board.write("own")
    board.write("public", is_public=True)
    assert [board.look(name)[1].st_mode & 0o777 for name in ("own", "public")] == [0o600, 0o644]
