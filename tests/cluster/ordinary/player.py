"""Makes the calls of a program for real, in the working directory. Nodes take turns by a counter in a shared file."""

import contextlib
import mmap
import os
import pickle
import signal
import sqlite3
import sys
import tempfile
import time
from pathlib import Path

from tests.cluster.generated.trees import read_directory
from tests.cluster.ordinary.programs import Program

MAX_PAUSE_S, POLL_S = 18.0, 0.02


def real_program(seed):
    return Program(seed, has_sqlite=seed % 2 == 0)


class RealCalls(contextlib.ExitStack):
    """Closes all files at its exit."""

    def __init__(self):
        super().__init__()
        self._files, self._mappings, self._databases = {}, {}, {}

    def make(self, call):
        file = self._files.get(call.fd)
        if call.kind in ("open", "commit"):
            Path(call.path).parent.mkdir(parents=True, exist_ok=True)
        match call.kind:
            case "open":
                fd = os.open(call.path, call.flags, 0o666)
                self._files[call.fd] = self.enter_context(os.fdopen(fd, "rb", 0))
            case "write":
                os.lseek(file.fileno(), call.offset, os.SEEK_SET)
                assert os.write(file.fileno(), call.data) == len(call.data)
            case "store":
                if call.fd not in self._mappings:
                    self._mappings[call.fd] = self.enter_context(mmap.mmap(file.fileno(), 0))
                self._mappings[call.fd][call.offset : call.offset + len(call.data)] = call.data
            case "truncate":
                os.ftruncate(file.fileno(), call.offset)
            case "fsync":
                (os.fsync if call.fd % 2 else os.fdatasync)(file)
            case "msync":
                self._mappings[call.fd].flush()
            case "close":
                file.close()
                if call.fd in self._mappings:
                    self._mappings[call.fd].close()
            case "arrive":
                if call.target == "shutil":
                    file.close()
                os.utime(call.path, (1, 1))
                file.close()
            case "commit":
                self._commit(call)
            case "rename":
                os.rename(call.path, call.target)
            case _:
                getattr(os, call.kind)(call.path)

    def _commit(self, call):
        if call.path not in self._databases:
            self._databases[call.path] = database = sqlite3.connect(call.path)
            self.callback(database.close)
            database.executescript(f"""
                PRAGMA journal_mode={call.target}; PRAGMA synchronous=FULL; PRAGMA wal_autocheckpoint=10;
                CREATE TABLE IF NOT EXISTS record (start INTEGER UNIQUE, data BLOB)""")
        with self._databases[call.path] as database:
            database.execute("INSERT INTO record VALUES (?, ?)", (call.offset, call.data))


def with_rows(program, found):
    """Replaces each database by its rows, as SQLite reads them after its own recovery, or by its error."""
    found = dict(found)
    for path in program.paths["database"]:
        if isinstance(found.get(path), bytes):
            files = {end: found.pop(path + end, b"") for end in ("", "-journal", "-wal", "-shm")}
            found[path] = _rows_of(files)
    return found


def _rows_of(files):
    with tempfile.TemporaryDirectory() as top:
        for end, data in files.items():
            if not isinstance(data, bytes):
                return f"DAMAGED: {end} is {data}".encode()
            Path(top, f"copy{end}").write_bytes(data)
        try:
            with contextlib.closing(sqlite3.connect(f"{top}/copy")) as database:
                if (result := database.execute("PRAGMA integrity_check").fetchall()) != [("ok",)]:
                    raise sqlite3.DatabaseError(result)
                if not database.execute("SELECT * FROM sqlite_master").fetchall():
                    return b""
                rows = database.execute("SELECT data FROM record ORDER BY start")
                return b"".join(data for (data,) in rows)
        except sqlite3.DatabaseError as error:
            return f"DAMAGED: {error}".encode()


def _play(program, counter, rank, nodes):
    """*counter*: its size is the number of finished calls."""
    calls = RealCalls()
    for number, call in enumerate(program.calls[program.earlier :]):
        if call.process % nodes == rank:
            while counter.stat().st_size < number:
                time.sleep(POLL_S)
            time.sleep(min(call.pause_s, MAX_PAUSE_S))
            calls.make(call)
            os.truncate(counter, number + 1)
    signal.pause()


def main(action, argument, *more):
    if action == "read":
        Path(argument).write_bytes(pickle.dumps(read_directory(".")))
        return
    program = real_program(int(argument))
    if action == "play":
        _play(program, Path(more[0]), *map(int, more[1:]))
    else:
        with RealCalls() as calls:
            for call in program.calls[: program.earlier]:
                calls.make(call)


if __name__ == "__main__":
    main(*sys.argv[1:])
