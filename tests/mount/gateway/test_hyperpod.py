"""Tests of the HTTP protocol of `ckptfs gateway hyperpod`, on a plain directory."""

import base64
import io
import json
import os
import pickle
import socket
import threading
from collections.abc import Iterator
from http.client import HTTPConnection
from pathlib import Path

import pytest
import xxhash

from fs.errors import CkptfsError
from mount.gateway import dcp_metadata
from mount.gateway.hyperpod import Gateway, _checksum
from mount.gateway.shards import Shards
from tests.support.waiting import DEADLINE_S, wait_until

DATA = bytes(range(256)) * 9000  # more than one buffer
SHARD = "/v1/cp/checkpoints/run/0/5"


def meta(data: bytes) -> dict[str, str]:
    checksum = base64.b64encode(xxhash.xxh3_128_digest(data)).decode()
    return {"Shard-Meta": json.dumps({"checksum": checksum, "algorithm": "xxh3_128"})}


class Client:
    """Sends requests over one connection."""

    def __init__(self, port: int) -> None:
        self.port = port
        self._connection = HTTPConnection("127.0.0.1", port, timeout=DEADLINE_S)

    def ask(
        self, method: str, path: str, body: bytes | None = None, **headers: str
    ) -> tuple[int, bytes]:
        sent = {name.replace("_", "-"): value for name, value in headers.items()}
        self._connection.request(method, path, body, {**meta(body or b""), **sent})
        answer = self._connection.getresponse()
        return answer.status, answer.read()


@pytest.fixture(params=[True])
def client(request: pytest.FixtureRequest, tmp_path: Path) -> Iterator[Client]:
    with Gateway(("127.0.0.1", 0), Shards(tmp_path), may_reset=request.param) as gateway:
        thread = threading.Thread(target=gateway.serve_forever, args=(0.01,))
        thread.start()
        yield Client(gateway.server_address[1])
        gateway.shutdown()
        thread.join()


def files(directory: Path) -> list[str]:
    return sorted(str(path.relative_to(directory)) for path in directory.rglob("*"))


def test_a_shard_comes_back_as_it_was_sent(client: Client, tmp_path: Path) -> None:
    assert client.ask("GET", SHARD)[0] == 404
    assert client.ask("POST", SHARD, DATA)[0] == 200
    assert (tmp_path / "run/rank_0/.tmp-step_5/checkpoint.pt").read_bytes() == DATA
    assert client.ask("GET", SHARD) == (200, DATA)
    assert client.ask("DELETE", SHARD)[0] == 200
    assert client.ask("POST", SHARD, b"")[0] == 200  # from a rank that has nothing to save
    assert client.ask("GET", SHARD) == (200, b"")


def test_a_wrong_upload_leaves_nothing(client: Client, tmp_path: Path) -> None:
    status, why = client.ask("POST", SHARD, DATA, **{"Shard-Meta": meta(b"else")["Shard-Meta"]})
    assert (status, b"checksum" in why) == (400, True)
    assert files(tmp_path) == []
    assert client.ask("POST", SHARD, DATA)[0] == 200


def test_an_interrupted_upload_leaves_nothing(client: Client, tmp_path: Path) -> None:
    head = f"POST {SHARD} HTTP/1.1\r\nContent-Length: 99999\r\nShard-Meta: {meta(b'')['Shard-Meta']}\r\n\r\n"
    with socket.create_connection(("127.0.0.1", client.port), 10) as sender:
        sender.sendall(head.encode() + b"x" * 1000)
        sender.shutdown(socket.SHUT_WR)
        assert sender.recv(100) == b""
    assert files(tmp_path) == []


BAD_NAMES = ("../0/5", "%2e%2e/0/5", "a%2fb/0/5", "run/..%2f..%2fx/5", "run/0/-5", "run/0/%D9%A3")


@pytest.mark.parametrize("path", [f"/v1/cp/checkpoints/{names}" for names in BAD_NAMES])
def test_names_cannot_leave_the_directory(client: Client, tmp_path: Path, path: str) -> None:
    assert client.ask("POST", path, DATA)[0] == 400
    assert files(tmp_path) == []


def test_namespaces(client: Client, tmp_path: Path) -> None:
    (tmp_path / "foreign").mkdir()
    url = "/v1/cp/namespaces/run"
    assert client.ask("GET", url)[0] == 404
    assert client.ask("POST", f"{url}?num_ranks=3&steps_retained=2")[0] == 200
    settings = json.loads(client.ask("GET", url)[1])
    assert settings == {"num_ranks": 3, "steps_to_retain_per_rank": 2}
    assert client.ask("GET", "/v1/cp/checkpoints/run/latest")[0] == 404
    assert client.ask("DELETE", url)[0] == 200
    assert client.ask("DELETE", "/v1/cp/namespaces/foreign")[0] == 404
    assert client.ask("POST", url)[0] == 200
    assert client.ask("POST", "/v1/cp/cluster/reset")[0] == 200
    assert files(tmp_path) == ["foreign"]


@pytest.mark.parametrize("client", [False], indirect=True)
def test_deleting_namespaces_can_be_switched_off(client: Client, tmp_path: Path) -> None:
    url = "/v1/cp/namespaces/run"
    assert client.ask("POST", url)[0] == 200
    assert client.ask("DELETE", url)[0] == 403
    assert client.ask("POST", "/v1/cp/cluster/reset")[0] == 403
    assert files(tmp_path) == ["run", "run/namespace.json"]


class Evil:
    """Runs code when it is unpickled."""

    def __init__(self, path: Path) -> None:
        self.path = path

    def __reduce__(self) -> tuple[object, ...]:
        return Path.touch, (self.path,)


def test_metadata_is_not_executed(client: Client, tmp_path: Path) -> None:
    """The metadata is a pickle, and any client of the gateway can send one."""
    data = pickle.dumps(["torch.distributed.checkpoint.metadata", Evil(tmp_path / "executed")])
    assert client.ask("POST", "/v1/cp/checkpoints/run/1/5", data)[0] == 200
    assert client.ask("GET", "/v1/cp/checkpoints/run/latest")[0] == 404
    assert files(tmp_path) == [
        "run",
        "run/rank_0",
        "run/rank_0/step_5",
        "run/rank_0/step_5/metadata.metadata",
    ]


def metadata(ranks: int, **changes: object) -> bytes:
    """Returns the metadata of a checkpoint with 4 bytes from each rank, as Amazon's client writes it."""

    def made(module: str, name: str, state: dict[str, object]) -> object:
        kind = type(name, (dcp_metadata._StandIn,), {"origin": (module, name)})
        instance = kind.__new__(kind)
        instance.state = state
        return instance

    locations = {
        rank: made(
            "storage_info",
            "_SageMakerStorageInfo",
            {"rank": rank, "offset": 0, "length": 4} | changes,
        )
        for rank in range(ranks)
    }
    written = io.BytesIO()
    root = made("torch.distributed.checkpoint.metadata", "Metadata", {"storage_data": locations})
    dcp_metadata._StandInPickler(written, protocol=4).dump(root)
    return written.getvalue()


def test_retention_deletes_interrupted_saves_too(client: Client, tmp_path: Path) -> None:
    """A job that crashes again and again must not fill the memory."""
    client.ask("POST", "/v1/cp/namespaces/run?num_ranks=3&steps_retained=2")
    for step in range(1, 7):
        client.ask("POST", f"/v1/cp/checkpoints/run/0/{step}", b"data")
        if step % 2:  # even steps are interrupted here
            client.ask("POST", f"/v1/cp/checkpoints/run/1/{step}", b"data")
            assert client.ask("POST", f"/v1/cp/checkpoints/run/2/{step}", metadata(2))[0] == 200
    assert json.loads(client.ask("GET", "/v1/cp/checkpoints/run/latest")[1]) == [5, 3]
    wait_until(lambda: not list(tmp_path.glob("run/rank_*/*step_[12]")), "the retention")
    left = {path.name for path in (tmp_path / "run").glob("rank_*/step_*")}
    assert left == {"step_3", "step_5"}
    left = {path.name for path in (tmp_path / "run").glob("rank_*/.tmp-step_*")}
    assert left == {".tmp-step_4", ".tmp-step_6"}


def test_a_step_never_mixes_shards_of_two_saves(client: Client, tmp_path: Path) -> None:
    """A run that starts again at an earlier step, and dies while it saves a step of the previous run."""
    latest = "/v1/cp/checkpoints/run/latest"
    for rank in range(2):
        client.ask("POST", f"/v1/cp/checkpoints/run/{rank}/5", b"old!")
    client.ask("POST", "/v1/cp/checkpoints/run/2/5", metadata(2))
    client.ask("POST", SHARD, b"new!", **{"Shard-Meta": meta(b"else")["Shard-Meta"]})
    assert client.ask("GET", latest) == (200, b"[5]")  # a refused upload changes nothing
    client.ask("POST", SHARD, b"new!")
    assert client.ask("GET", latest)[0] == 404
    client.ask("POST", "/v1/cp/checkpoints/run/1/5", b"new!")
    for _ in range(2):  # sending the metadata again changes nothing
        client.ask("POST", "/v1/cp/checkpoints/run/2/5", metadata(2))
        assert client.ask("GET", latest) == (200, b"[5]")
    assert client.ask("GET", SHARD) == (200, b"new!")


def test_an_unfinished_step_has_no_directory_of_rank_0(client: Client, tmp_path: Path) -> None:
    """Without a gateway, Amazon's client loads the newest step in S3 for which every rank has a directory."""
    for _ in range(2):  # the second time, the step is saved again
        for rank in (1, 0):
            client.ask("POST", f"/v1/cp/checkpoints/run/{rank}/5", b"data")
            assert not (tmp_path / "run/rank_0/step_5").exists()
        client.ask("POST", "/v1/cp/checkpoints/run/2/5", metadata(2))
        assert files(tmp_path / "run/rank_0") == [
            "step_5",
            "step_5/checkpoint.pt",
            "step_5/metadata.metadata",
            "step_5/sizes.json",
        ]


def test_a_file_that_cannot_be_read_does_not_end_the_gateway(tmp_path: Path) -> None:
    """Through a mapping, missing data would be SIGBUS, which kills the process."""
    (tmp_path / "shard").write_bytes(b"data")
    fd = os.open(tmp_path / "shard", os.O_RDONLY)
    try:
        with pytest.raises(CkptfsError, match="changed while it was read"):
            _checksum(fd, 1 << 20)
    finally:
        os.close(fd)


@pytest.mark.parametrize("header", ["Transfer-Encoding: chunked", "Content-Length: x"])
def test_body_of_unknown_length_ends_the_connection(client: Client, header: str) -> None:
    """Otherwise the gateway would take the body for the next request."""
    with socket.create_connection(("127.0.0.1", client.port), timeout=DEADLINE_S) as connection:
        connection.sendall(f"POST {SHARD} HTTP/1.1\r\n{header}\r\n\r\n".encode())
        with connection.makefile("rb") as answer:
            assert b"Connection: close" in answer.read()
