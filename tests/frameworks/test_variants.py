"""Files that real libraries write with unusual options, or under unusual names, are whole. Half of one is not."""

import gzip
import io
import pickle
import zipfile
from pathlib import Path

import pytest

from fs.checkpoints.judge import judge_file
from tests.frameworks import lib
from tests.fs.checkpoints.test_judge import objection_to

pytestmark = [pytest.mark.slow, pytest.mark.filterwarnings("ignore")]
NAMES = ("a.pt", "a.bin", "a.ckpt", "a.pkl", "a.safetensors", "a.h5", "a.state")
# From torch.jit.save of torch 2.13. Later releases cannot write this format, but users still have such files.
TORCHSCRIPT = Path(__file__).with_name("torchscript.pt")


def written_by(save):
    save(file := io.BytesIO())
    return file.getvalue()


def verdict(name, data):
    return judge_file(name, len(data), lambda at, length: data[at : at + length])


def files_in(directory):
    return {path.name: path.read_bytes() for path in directory.iterdir()}


def test_contents_decide_whether_a_file_is_cut_off(torch):
    numpy, package = lib.need("numpy"), lib.need("torch.package")
    module = torch.nn.Linear(90, 90)
    state, array = module.state_dict(), numpy.arange(9000)

    def saved(value=state, **options):
        return written_by(lambda file: torch.save(value, file, **options))

    def save_package(file):
        with package.PackageExporter(file) as exporter:
            exporter.extern("**")
            exporter.save_pickle("model", "data.pkl", state)

    def compress(file):
        source = zipfile.ZipFile(io.BytesIO(saved()))
        with zipfile.ZipFile(file, "w", zipfile.ZIP_DEFLATED) as target:
            for name in source.namelist():
                target.writestr(name, source.read(name))

    legacy = {"_use_new_zipfile_serialization": False}
    known = [
        *(saved(module, pickle_protocol=number, **legacy) for number in (2, 3, 4, 5)),
        *(saved(module, pickle_protocol=number) for number in (1, 2, 5)),
        saved() + saved(1),
        saved() + b"a signature",
        TORCHSCRIPT.read_bytes(),
        written_by(save_package),
        written_by(compress),
        written_by(lambda file: numpy.savez(file, array)),
        written_by(lambda file: numpy.save(file, array)),
        lib.need("safetensors.torch").save(state),
        pickle.dumps(array) + b"a checksum",
    ]
    unknown = [
        gzip.compress(saved()),
        saved(pickle_protocol=1, **legacy),
    ]
    for name in NAMES:
        for number, data in enumerate(known + unknown):
            assert not verdict(name, data).problem, (name, number)
            assert verdict(name, data[: len(data) // 2]).is_proof == (data in known), (name, number)


def test_torch_save_that_cannot_pickle_is_proof(torch, tmp_path):
    with pytest.raises(TypeError):
        torch.save(memoryview(b""), tmp_path / "a.pt")
    assert all(verdict(name, (tmp_path / "a.pt").read_bytes()).is_proof for name in NAMES)


@pytest.mark.parametrize(
    ("name", "options"),
    [
        ("a.h5", {"userblock_size": 1024}),
        ("a.h5", {"driver": "core"}),
        ("a.h5", {"libver": "latest", "fs_strategy": "page"}),
        ("a%d.h5", {"driver": "family", "memb_size": 20_000}),
        ("a", {"driver": "split"}),
    ],
)
def test_variants_of_hdf5_are_whole(tmp_path, name, options):
    with lib.need("h5py").File(tmp_path / name, "w", **options) as file:
        file["a"] = range(9000)
    assert objection_to(files_in(tmp_path)) is None


@pytest.mark.parametrize("version", ["earliest", "latest"])
def test_hdf5_may_be_longer_than_its_header_once_closed(tmp_path, version):
    with lib.need("h5py").File(tmp_path / "a.h5", "w", libver=version) as file:
        file["a"] = range(90_000)
        assert objection_to(files_in(tmp_path)).is_proof
    assert not verdict("a.h5", (tmp_path / "a.h5").read_bytes() + bytes(99)).problem


@pytest.mark.parametrize("use_collectives", [True, False])
@pytest.mark.parametrize("prefix", ["", "optimizer"])
def test_variants_of_dcp_need_each_of_their_files(torch, tmp_path, prefix, use_collectives):
    dcp = lib.need("torch.distributed.checkpoint")

    class Writer(dcp.FileSystemWriter):
        def write_data(self, plan, planner):
            plan.storage_data.prefix = prefix + plan.storage_data.prefix
            return super().write_data(plan, planner)

    state, writer = {"w": torch.ones(9), "step": 1}, Writer(tmp_path, single_file_per_rank=False)
    dcp.save(state, storage_writer=writer, no_dist=True, use_collectives=use_collectives)
    dcp.load(state, checkpoint_id=tmp_path, no_dist=True)
    files = files_in(tmp_path)
    assert objection_to(files) is None
    for missing in files:
        assert objection_to({key: files[key] for key in files.keys() - {missing}}).is_proof
