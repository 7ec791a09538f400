"""Tests of fs.checkpoints.formats with intact, damaged and malicious files."""

import io
import json
import os
import pickle
import random
import tracemalloc
import zipfile

import numpy as np
import pytest

from fs.checkpoints.completeness import unfinished
from fs.checkpoints.formats import DCP, INDEX, SAFETENSORS, TORCH, Format, examine, is_torn
from fs.integrity.copy_reader import DAMAGED, MISSING, OK
from fs.integrity.restore_drill import INCOMPLETE, DrillResult, ExpectedFile, find_missing
from fs.storage.checksums import Digests


def examine_bytes(name: str, data: bytes) -> Format | None:
    return examine(name, len(data), lambda offset, length: data[offset : offset + length])


def problem(name: str, data: bytes) -> str:
    found = examine_bytes(name, data)
    return found.problem if found is not None else ""


class Harmful:
    """An object whose pickle runs a command when it is loaded."""

    def __reduce__(self) -> tuple[object, tuple[str]]:
        return os.system, ("touch /tmp/ckptfs-was-executed",)


def test_dcp_metadata_lists_its_files_without_unpickling() -> None:
    data = pickle.dumps({"a": ["__0_0.distcp", "__1_0.distcp", "__0_0.distcp"], "b": Harmful()})
    assert examine_bytes(".metadata", data) == Format(DCP, ("__0_0.distcp", "__1_0.distcp"))
    assert not os.path.exists("/tmp/ckptfs-was-executed")
    large = pickle.dumps([f"__{rank}_0.distcp" for rank in range(20_000)])  # several frames
    found = examine_bytes(".metadata", large)
    assert found is not None
    assert (len(found.names), found.problem) == (20_000, "")
    for bad in (data[:-5], data[:-1], large[:-1], large[:-40], b"."):
        assert "pickle is incomplete" in problem(".metadata", bad)


def safetensors(sizes: list[int]) -> bytes:
    header, at = {}, 0
    for number, size in enumerate(sizes):
        header[f"t{number}"] = {"dtype": "U8", "shape": [size], "data_offsets": [at, at + size]}
        at += size
    text = json.dumps(header | {"__metadata__": {"format": "pt"}}).encode()  # type: ignore[operator]
    return len(text).to_bytes(8, "little") + text + bytes(at)


def test_truncated_safetensors_are_detected() -> None:
    data = safetensors([10, 20])
    assert examine_bytes("m.safetensors", data) == Format(SAFETENSORS)
    for bad, reason in (
        (data[:-1], "tensors end at"),
        (data + b"x", "tensors end at"),
        (data[:5], "too few for a header"),
        (b"\xff" * 8 + data[8:], "its header should have"),
        (data[:8] + b"!" + data[9:], "header is damaged"),
        (b"\2" + bytes(7) + b"[]", "it is damaged"),
    ):
        assert reason in problem("m.safetensors", bad)


def test_an_index_lists_its_shards() -> None:
    data = json.dumps(
        {"weight_map": {"a": "m-1.safetensors", "b": "m-2.safetensors", "c": "m-1.safetensors"}}
    )
    assert examine_bytes("model.safetensors.index.json", data.encode()) == Format(
        INDEX, ("m-1.safetensors", "m-2.safetensors")
    )
    assert not problem("x.index.json", b"[1]")
    assert not problem("result.json", b'{"loss": 1}\n{"loss": 2}\n')
    assert "it is damaged" in problem("result.json", b'{"loss": 1}\n{"lo')
    for bad in (data[:-1].encode(), b"[" * 100_000):
        assert "it is damaged" in problem("x.index.json", bad)
        assert "it is damaged" in problem("trainer_state.json", bad)


class TorchPickler(pickle.Pickler):
    """Pickles ranges in the way in which torch.save pickles tensors."""

    def persistent_id(self, value: object) -> object:
        if not isinstance(value, range):
            return None
        return "storage", bytes, str(value.start), "cpu", 100


def archive(tensors: int = 3, saved: int | None = None, tensor_bytes: int = 100) -> bytes:
    """Returns an archive like torch.save's. *saved* is the number of tensors written before an exception, if any."""
    out, pickled = io.BytesIO(), io.BytesIO()
    state = [range(number, number + 1) for number in range(tensors)]
    TorchPickler(pickled, protocol=2).dump({"state": state, "harmful": Harmful()})
    with zipfile.ZipFile(out, "w") as file:
        file.writestr("model/data.pkl", pickled.getvalue())
        for number in range(tensors if saved is None else saved):
            file.writestr(f"model/data/{number}", bytes(tensor_bytes))
        file.writestr("model/.data/serialization_id", "1")
    return out.getvalue()


@pytest.mark.parametrize("name", ["a.pt", "a.pth.tar", "a.ckpt", "pytorch_model.bin", "a.pkl"])
def test_truncated_torch_archives_are_detected(name: str) -> None:
    data = archive()
    for length in range(len(data)):
        assert problem(name, data[:length]), length
    assert not problem(name, data)
    assert not os.path.exists("/tmp/ckptfs-was-executed")
    assert "interrupted: it has no data/2" in problem(name, archive(saved=2))
    assert "it is empty" in problem(name, b"")
    assert problem(name, bytes(5000))  # never written


def test_other_formats_and_unknown_files() -> None:
    assert examine_bytes("a.pt", archive()) == Format(TORCH)
    assert problem("a.pt", b"neither an archive nor a pickle")
    assert examine_bytes("a.bin", b"something else") is None
    assert examine_bytes("a.bin", b"1234") is None
    assert problem("a.h5", b"\x89HDF\r") and problem("__0_0.distcp", b"PK")  # cut off
    assert examine_bytes("a.txt", b"") is None
    data = pickle.dumps({"a": 1, "b": "."}, protocol=2)
    assert not problem("a.pkl", data * 2)  # several in a row
    for length in range(1, len(data)):
        assert problem("a.pkl", data[:length])


@pytest.mark.parametrize(
    ("names", "why"),
    [
        (["a.pt", "b.pt"], ""),
        ([".metadata", "__0_0.distcp"], ""),
        (["__0_0.distcp", "x"], "no .metadata"),
        (["m-00001-of-00002.safetensors", "m-00002-of-00002.safetensors"], ""),
        (["m-00000-of-00002", "m-1-of-1.x", "m-00000-of-00002.x", "m-00001-of-00002.x"], ""),
        (["m-00001-of-00003.x", "m-00003-of-00003.x"], "only 2 of 3 files m-*.x"),
        (["epoch=1-step=9-unfinished", "epoch=1-step=9.ckpt"], "NeMo"),
        (["m-00001-of-00002.x", "o-00002-of-00002.x"], "only 1 of 2 files m-*.x"),
        (["model.safetensors", "optimizer.bin"], "no random_states_0.pkl"),
        (["model.safetensors", "optimizer.bin", "random_states_0.pkl"], ""),
    ],
)
def test_unfinished_saves_are_detected_by_file_names(names: list[str], why: str) -> None:
    assert why in unfinished(names)
    assert bool(why) == bool(unfinished(names))


def test_a_trainer_checkpoint_without_state_is_unfinished() -> None:
    names = ["model.safetensors", "training_args.bin"]
    assert "trainer_state.json" in unfinished(names, "run/checkpoint-500")
    assert not unfinished([*names, "trainer_state.json"], "run/checkpoint-500")
    assert not unfinished(names, "run")  # trainer.save_model() at the end


def test_files_that_metadata_refers_to_must_exist() -> None:
    named = Format(DCP, ("__0_0.distcp", "__1_0.distcp", "sub/x.distcp"))
    found = [
        DrillResult("d/.metadata", OK, "", 9, named),
        DrillResult("d/__0_0.distcp", OK, "", 9),
        DrillResult("d/__1_0.distcp", DAMAGED, "", 9),
    ]
    assert [(each.key, each.outcome) for each in find_missing(found)] == [
        ("d/sub/x.distcp", MISSING)
    ]
    missing = [(each.key, each.outcome) for each in find_missing(found[1:])]
    assert missing == [("d", INCOMPLETE)]  # no .metadata


def torn(name, data):
    return is_torn(name, len(data), lambda offset, length: data[offset : offset + length])


WHOLE_FILES = {
    "a.pt": archive(),
    "no_suffix": archive(),
    "__0_0.distcp": archive(),
    "a.safetensors": safetensors([10, 20]),
    ".metadata": pickle.dumps(list(range(30))),
    "trainer_state.json": b'{"log": [{"loss": 1.5e-3, "grad_norm": NaN, "ok": true}, -Infinity], "a": "b"}',
}


@pytest.mark.parametrize("name", WHOLE_FILES)
def test_only_cut_files_of_known_formats_are_torn(name):
    data, rng = WHOLE_FILES[name], random.Random(name)
    assert not torn(name, data)
    assert not problem(name, data)
    assert [length for length in range(9, len(data)) if not torn(name, data[:length])] == []
    for unknown in (b"x", bytes(100), b"step 5", *(rng.randbytes(99) for _ in range(1000))):
        assert not torn(name, unknown), unknown


def saved_arrays(*arrays):
    file = io.BytesIO()
    for array in arrays:
        np.save(file, array)
    return file.getvalue()


@pytest.mark.parametrize("name", ["optim.npy", "optim.pt", "state"])
@pytest.mark.parametrize("dtype", ["f2", ">f8", "u1", "c16", "?"])
@pytest.mark.parametrize("shape", [(), (7,), (3, 0), (2, 3, 4)])
def test_an_array_of_numpy_is_torn_if_numbers_are_missing(name, dtype, shape):
    array = np.ones(shape, dtype)
    for data in (saved_arrays(array), saved_arrays(np.ones(5), array.T)):
        assert not torn(name, data) and not problem(name, data)
        assert not torn(name, data + b"checksum")
        assert all(torn(name, data[:-lack]) for lack in range(1, array.nbytes + 1))


def test_other_arrays_of_numpy_are_not_judged():
    for array in (np.array([{"a": 1}]), np.array(["text"]), np.zeros(3, "i4,f8")):
        assert not torn("a.npy", saved_arrays(array)[:-1])


def test_an_empty_marker_is_not_torn():
    assert torn("model.pt", b"")
    assert not torn("DONE", b"")


@pytest.mark.parametrize("name", ["a.json", "a.index.json", "a.safetensors"])
def test_json_is_checked_without_building_its_values(name):
    data = b'{"weight_map": [' + b"{}," * 500_000 + b"{}]}"
    if name.endswith(".safetensors"):
        data = len(data).to_bytes(8, "little") + data
    tracemalloc.start()
    try:
        assert not problem(name, data)
        assert tracemalloc.get_traced_memory()[1] < 3 * len(data)
    finally:
        tracemalloc.stop()


def test_a_huge_index_is_refused_unread():
    def read(offset, length):
        assert length < 100
        return b"{" * length

    assert "32 MiB" in examine("a.index.json", 1 << 40, read).problem
    assert not is_torn("a.index.json", 1 << 40, read)


def test_the_drill_compares_contents_and_not_version_numbers():
    same, other = (Digests(9, 1 << 20, byte * 16) for byte in (b"a", b"b"))
    stored = DrillResult("a", OK, "", 9, version=7, digests=same)
    assert stored.has_contents_of(ExpectedFile("a", 9, 1, digests=same))
    assert not stored.has_contents_of(ExpectedFile("a", 9, 7, digests=other))
    assert not stored.has_contents_of(ExpectedFile("a", 9, 8))
