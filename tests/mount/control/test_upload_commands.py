"""Commands about uploads, through a real control socket but without a mount."""

import os
import random
import socket
from pathlib import Path
from typing import NamedTuple

import pytest
import trio
import trio.testing

from fs.errors import CkptfsError
from fs.posix.overrides import PERSIST
from fs.storage.base import StoreError, StoreRefused
from fs.storage.checksums import digest
from fs.types import FH_INO_MASK
from mount.control import server
from mount.node.commands.paths import PAGE_ENTRIES
from mount.protocol import wire
from mount.protocol.answers import FilesProgress
from mount.protocol.errors import NoSuchFile
from replicator.writeback.others.object_check import ObjectCheck
from tests.support.nodes.command_node import CommandNode
from tests.support.nodes.durable_node import MIB, OP, run
from tests.support.nodes.memory_store import MemoryStore
from tests.support.waiting import DEADLINE_S


async def until(condition: object) -> None:
    with trio.fail_after(DEADLINE_S):
        while not condition():  # type: ignore[operator]  # noqa: ASYNC110 (no event for it)
            await trio.sleep(0.01)


def test_wait_for_a_directory(tmp_path: Path) -> None:
    store = MemoryStore()

    async def main() -> None:
        node = CommandNode(tmp_path, store)
        async with node.serving():
            store.plan.delay(0.7, "put", times=1)
            await node.mkdir("run")
            await node.write("run/a", b"a" * 1000)
            await node.write("run/b", b"b")
            notices = []
            answer = await node.ask("wait", "run", notices.append, timeout_s=DEADLINE_S)
            assert notices, "no progress reports"
            assert notices[0].pending_objects >= 2
            assert not answer.timed_out and not answer.unsaved
            assert store.head("run/a").size == 1000
            assert store.head("run/b").size == 1
            again = await node.ask("wait", "run/a", timeout_s=0.0)
            assert not again.timed_out

    run(main)


def test_wait_awaits_an_object_that_another_check_has_just_missed(tmp_path, monkeypatch) -> None:
    store, check = MemoryStore(), ObjectCheck.check

    async def check_second(self, objects, **options):
        await check(self, objects)
        return await check(self, objects, **options)

    async def main() -> None:
        node = CommandNode(tmp_path, store)
        async with node.serving():
            await node.write("a", b"data")
            await node.drained()
            store.delete("a")
            store.plan.delay(0.2, "put", times=1)
            monkeypatch.setattr(ObjectCheck, "check", check_second)
            assert not (await node.ask("wait", "a", timeout_s=DEADLINE_S)).timed_out
            assert store.head("a").size == 4

    run(main)


def test_wait_timeout_lists_files_and_reasons(tmp_path: Path) -> None:
    store = MemoryStore()
    store.plan.fail("put", times=-1, error=StoreRefused("memory:run/: AccessDenied"))

    async def main() -> None:
        node = CommandNode(tmp_path, store)
        async with node.serving():
            await node.mkdir("run")
            await node.write("run/a", b"aaaa")
            await node.write("other", b"")
            with trio.fail_after(DEADLINE_S):
                answer = await node.ask("wait", "run", timeout_s=0.5)
            assert answer.timed_out
            assert (answer.unsaved_count, answer.skipped_count) == (2, 0)
            by_key = {each.key: each for each in answer.unsaved}
            assert set(by_key) == {"run/", "run/a"}
            assert "AccessDenied" in by_key["run/"].reason
            assert "AccessDenied" in by_key["run/a"].reason  # it needs its directory first
            assert by_key["run/a"].size_bytes == 4

    run(main)


def test_persist_uploads_files_that_rules_skip(tmp_path: Path) -> None:
    store = MemoryStore()

    async def main() -> None:
        node = CommandNode(tmp_path, store)
        node.schedule.holds = lambda found: True
        async with node.serving():
            await node.mkdir("run")
            await node.write("run/a", b"a")
            attr = await node.find("run/a")
            assert attr is not None
            await node.vfs.setxattr(attr.ino, PERSIST, b"never", OP)
            await until(lambda: node.differences.count_skipped("run/a"))
            answer = await node.ask("wait", "run")
            assert answer.skipped_count == 1 and not answer.timed_out
            [skipped] = [each for each in answer.unsaved if each.state == "skipped"]
            assert skipped.key == "run/a"
            assert (await node.ask("persist", "run")).changes == 2
            answer = await node.ask("wait", "run", timeout_s=DEADLINE_S)
            assert not answer.timed_out and not answer.unsaved
            assert store.head("run/a").size == 1
            assert (await node.ask("persist", "run")).changes == 0

    run(main)


def test_wait_waits_for_writers_to_close(tmp_path: Path) -> None:
    async def main() -> None:
        node = CommandNode(tmp_path, MemoryStore())
        async with node.serving():
            fh, _ = await node.vfs.create(1, b"log", 0o644, os.O_WRONLY, OP)
            answer = await node.ask("wait", "log", timeout_s=0.3)
            assert answer.timed_out
            assert answer.unsaved[0].state == "writing"
            done = trio.Event()

            async def wait() -> None:
                assert not (await node.ask("wait", timeout_s=DEADLINE_S)).timed_out
                done.set()

            async with trio.open_nursery() as nursery:
                nursery.start_soon(wait)
                await trio.sleep(0.3)
                assert not done.is_set()
                node.store_bytes(fh & FH_INO_MASK, b"x")
                await node.vfs.flush(fh)
                await node.vfs.release(fh)
            assert node.store.head("log").size == 1

    run(main)


def test_errors_name_the_cause(tmp_path: Path) -> None:
    async def main() -> None:
        node = CommandNode(tmp_path, MemoryStore())
        node.schedule.holds = lambda found: True
        async with node.serving():
            await node.write("a", b"a")
            for command in ("wait", "persist", "evict", "prefetch", "unsaved"):
                with pytest.raises(NoSuchFile, match="no such file: a/b"):
                    await node.ask(command, "a/b")
            with pytest.raises(CkptfsError, match="not part of a cluster"):
                await node.ask("wait", "a", until="replicated")

    run(main)


def test_disconnect_cancels_the_command(tmp_path: Path) -> None:
    store = MemoryStore()
    store.plan.fail("put", times=-1)

    async def main() -> None:
        node = CommandNode(tmp_path, store)
        async with node.serving():
            await node.write("a", b"a")
            client = await trio.open_unix_socket(node.socket_path)
            await client.send_all(b'{"command":"drain","timeout_s":1000}\n')
            assert b'"final":false' in await client.receive_some()
            assert node.schedule.draining
            await client.aclose()
            await until(lambda: not node.schedule.draining)

    run(main)


def test_drain_uploads_delayed_files(tmp_path: Path) -> None:
    store = MemoryStore()

    async def main() -> None:
        node = CommandNode(tmp_path, store)
        node.schedule.holds = lambda found: True
        async with node.serving():
            await node.mkdir("run")
            await node.write("run/a", b"a")
            ino = await node.write("run/never", b"n")
            await node.vfs.setxattr(ino, PERSIST, b"never", OP)
            answer = await node.ask("drain", timeout_s=DEADLINE_S)
            assert not answer.timed_out
            assert (answer.unsaved_count, answer.skipped_count) == (0, 1)
            assert store.head("run/a").size == 1
            assert not node.schedule.draining
            store.plan.fail("put", times=-1, error=StoreError("memory: 503 SlowDown"))
            await node.write("run/b", b"b")
            answer = await node.ask("drain", timeout_s=2.0)
            assert answer.timed_out
            assert (answer.unsaved_count, answer.skipped_count) == (1, 1)
            [left] = [each for each in answer.unsaved if each.state != "skipped"]
            assert left.key == "run/b"
            assert "SlowDown" in left.reason
            assert not node.schedule.draining

    run(main)


def test_evict_explains_what_it_keeps(tmp_path: Path) -> None:
    store = MemoryStore()

    async def main() -> None:
        node = CommandNode(tmp_path, store)
        node.schedule.holds = lambda found: found.key == "run/held"
        async with node.serving():
            await node.mkdir("run")
            data = random.Random(1).randbytes(2 * MIB)
            ino = await node.write("run/whole", data)
            await node.write("run/open", b"o")
            await node.drained()
            await node.write("run/held", b"h")
            opened = await node.find("run/open")
            assert opened is not None
            fh = await node.vfs.open(opened.ino, os.O_RDONLY, OP)
            with pytest.raises(CkptfsError, match="-r"):
                await node.ask("evict", "run")
            answer = await node.ask("evict", "run", recursive=True)
            assert (answer.evicted, answer.evicted_bytes, answer.kept) == (1, 2 * MIB, 2)
            kept = {result.path: result.text for result in answer.results}
            assert set(kept) == {b"run/open", b"run/held"}
            assert "open" in kept[b"run/open"]
            assert "durable" in kept[b"run/held"]
            listed = {entry.name: entry.state for entry in (await node.ask("ls", "run")).entries}
            assert listed == {b"whole": "remote", b"open": "durable", b"held": "held"}
            attr = await node.find("run/whole")
            assert attr is not None and attr.size == 2 * MIB and attr.blocks == 0
            assert not (tmp_path / "arena" / "data" / str(ino)).exists()
            await node.vfs.release(fh)
            again = await node.ask("evict", "run/whole")
            assert again.kept == 0

    run(main)


def test_prefetch_restores_contents(tmp_path: Path) -> None:
    store = MemoryStore()

    async def main() -> None:
        node = CommandNode(tmp_path, store)
        async with node.serving():
            await node.mkdir("run")
            files = {f"run/{n}": random.Random(n).randbytes(n * 300_000 + 1) for n in range(8)}
            for path, data in files.items():
                await node.write(path, data)
            await node.drained()
            answer = await node.ask("evict", "run", recursive=True)
            assert answer.evicted == 8
            answer = await node.ask("prefetch", "run")
            total = sum(map(len, files.values()))
            assert answer.counts == FilesProgress(8, total, done=8, done_bytes=total, failed=0)
            for path, data in files.items():
                attr = await node.find(path)
                assert attr is not None and attr.cached
                assert (tmp_path / "arena" / "data" / str(attr.ino)).read_bytes() == data
            assert (await node.ask("prefetch", "run")).counts.files == 0

    run(main)


def test_prefetch_lists_failed_files(tmp_path: Path) -> None:
    store = MemoryStore()

    async def main() -> None:
        node = CommandNode(tmp_path, store)
        async with node.serving():
            await node.mkdir("run")
            for name in ("gone", "there"):
                await node.write(f"run/{name}", name.encode() * 1000)
            await node.drained()
            await node.ask("evict", "run", recursive=True)
            store.delete("run/gone")
            answer = await node.ask("prefetch", "run")
            assert (answer.counts.done, answer.counts.failed) == (1, 1)
            [failed] = answer.results
            assert failed.path == b"run/gone"
            assert failed.text

    run(main)


class SimpleVerifier:
    """A verifier that compares the file in memory with its object."""

    node: CommandNode

    async def verify(self, ino: int, progress: object = None) -> Compared:
        [key] = self.node.paths.keys(ino)
        attr = self.node.index.attr(ino)
        assert attr is not None
        kept = bytearray(attr.size)
        self.node.store.read_into(key, 0, memoryview(kept), None)
        here = (self.node.arena.root / "data" / str(ino)).read_bytes()
        return Compared("ok", "") if here == kept else Compared("damaged", "memory differs")


class Compared(NamedTuple):
    outcome: str
    text: str


def test_verify_reports_each_file(tmp_path: Path) -> None:
    async def main() -> None:
        verifier = SimpleVerifier()
        node = verifier.node = CommandNode(tmp_path, MemoryStore(), verifier=verifier)
        async with node.serving():
            await node.mkdir("run")
            for number in range(105):
                await node.write(f"run/{number}", b"%d" % number)
            await node.drained()
            bad = await node.find("run/17")
            assert bad is not None
            node.store_bytes(bad.ino, b"71")
            answer = await node.ask("verify", "run")
            assert answer.counts.done == 105
            results = {result.path: result for result in answer.results}
            assert len(results) == 105
            assert [path for path, result in results.items() if result.outcome != "ok"] == [
                b"run/17"
            ]
            assert results[b"run/17"].text == "memory differs"

    run(main)


def test_status_and_ls_show_uploads(tmp_path: Path) -> None:
    store = MemoryStore()
    refused = store.plan.fail(
        "put", times=-1, key="bad", error=StoreRefused("memory:bad: no bucket")
    )

    async def main() -> None:
        node = CommandNode(tmp_path, store)
        async with node.serving():
            await node.write("good", b"g" * 10)
            await node.drained()
            await node.write("bad", b"b" * 20)
            await until(lambda: node.transfer.caller.troubles)
            durable = (await node.ask("status")).status["durable"]
            assert durable["tier"] == "memory:"
            assert (durable["pending_objects"], durable["pending_bytes"]) == (1, 20)
            assert durable["written_bytes"] == 10
            [trouble] = durable["troubles"]
            assert trouble["key"] == "bad"
            assert trouble["permanent"] and trouble["attempts"] >= 1
            assert "no bucket" in trouble["reason"]
            assert 0 <= trouble["age_s"] < 60
            assert 0 <= durable["oldest_age_s"] < 60
            entries = {entry.name: entry for entry in (await node.ask("ls")).entries}
            assert entries[b"good"].state == "durable" and entries[b"good"].since_ns == 0
            assert len(entries[b"good"].digest) == 32
            # The next plan holds a refused file back until its retry.
            assert entries[b"bad"].state in ("local", "uploading", "held")
            assert entries[b"bad"].since_ns > 0
            refused.times = 0
            assert not (await node.ask("wait", timeout_s=DEADLINE_S)).timed_out
            durable = (await node.ask("status")).status["durable"]
            assert durable["troubles"] == [] and durable["pending_objects"] == 0
            assert durable["retries"] >= 1

    run(main)


def test_unsaved_comes_in_pages(tmp_path: Path) -> None:
    async def main() -> None:
        node = CommandNode(tmp_path, MemoryStore())
        node.schedule.holds = lambda found: True
        async with node.serving():
            await node.mkdir("d")
            for number in range(PAGE_ENTRIES + 10):
                await node.write(f"d/{number}", b"")
            first = await node.ask("unsaved", "d")
            assert len(first.unsaved) == PAGE_ENTRIES and first.next_cookie
            second = await node.ask("unsaved", "d", after_cookie=first.next_cookie)
            keys = {each.key for each in first.unsaved + second.unsaved}
            assert keys == {f"d/{number}" for number in range(PAGE_ENTRIES + 10)} | {"d/"}
            assert second.next_cookie == 0
            assert {each.reason for each in second.unsaved} == {"the test holds it"}

    run(main)


def test_invalid_requests_do_not_stop_the_worker(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    def talk(path: Path, data: bytes) -> bytes:
        with socket.socket(socket.AF_UNIX, socket.SOCK_STREAM) as client:
            client.settimeout(DEADLINE_S)
            client.connect(str(path))
            received = b""
            try:
                client.sendall(data)
                while piece := client.recv(1 << 16):
                    received += piece
            except BrokenPipeError, ConnectionResetError:
                pass
            return received

    async def main() -> None:
        node = CommandNode(tmp_path, MemoryStore())
        async with node.serving():
            for data, expected in (
                (b"\n", b"invalid request"),
                (b'{"command":"wait","timeout_s":"x"}\n', b"invalid request"),
                (b'{"command":"nothing"}\n', b"unknown command"),
                (b'{"command":"unsaved","after_cookie":-5}\n', b"{}"),
                (b'{"command":"drain","timeout_s":-1}\n', b"counts"),
                (b"x" * (wire.LINE_BYTES + 10), b""),
                (b'{"command":"st', b""),
            ):
                with monkeypatch.context() as patch:
                    if not data.endswith(b"\n"):  # the server waits for the rest in vain
                        patch.setattr(server, "CLIENT_S", 0.3)
                    received = await trio.to_thread.run_sync(talk, node.socket_path, data)
                assert expected in received if expected else received == b"", (data[:40], received)
            assert (await node.ask("status")).status["files"] == 0

    run(main)


def test_ls_shows_the_checksum(tmp_path: Path) -> None:
    async def main() -> None:
        store = MemoryStore()
        node = CommandNode(tmp_path, store)
        async with node.serving():
            await node.write("a", b"content")
            await node.drained()
            [entry] = (await node.ask("ls", "a")).entries
            assert entry.digest == digest(b"content").hex()

    run(main)


def test_drill_stops_if_the_store_does_not_answer(tmp_path: Path) -> None:
    async def main() -> None:
        store = MemoryStore()
        node = CommandNode(tmp_path, store)
        async with node.serving():
            await node.mkdir("run")
            for number in range(30):
                await node.write(f"run/{number}", b"x")
            await node.drained()
            store.plan.fail("read_into", times=-1, error=StoreRefused("AccessDenied"))
            found = (await node.ask("verify", "run", source="durable")).results
            assert {each.outcome for each in found} == {"unknown"}
            assert len(found) == 30
            asked = [each for each in found if "AccessDenied" in each.text]
            assert len(asked) < 15, "the drill asked for every file"

    run(main)
