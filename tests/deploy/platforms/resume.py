"""A job saves, its node dies in the middle of the next save, and the job resumes on a node with empty memory."""

import mmap
import random
import subprocess

import pytest

from mount.cli.cluster import make_authority, make_node
from tests.cluster.conftest import NodeMaker
from tests.replicator.writeback.test_killed import S3, Directory
from tests.support.waiting import DEADLINE, DEADLINE_S

MIB = 1 << 20
# larger than the kernel's read-ahead and than a part of an upload; each shard is read in another way
SHARDS = {name: random.Random(name).randbytes(MIB + 1) * 9 for name in ("read", "mapped", "copied")}
SETTINGS = 'part_size = "5MiB"\n'


def save_and_die(mount, *wait_options):
    run = mount.path / "run"
    (run / "tmp").mkdir(parents=True)
    for name, data in SHARDS.items():
        with open(run / "tmp" / name, "wb") as file:
            file.write(data[:MIB])
            if name == "mapped":
                mount.kill_worker()
            file.write(data[MIB:])
    (run / "tmp").rename(run / "step_1")
    (run / "latest").write_text("step_1")
    mount.cli("wait", str(run), "--timeout", DEADLINE, *wait_options)
    (run / "tmp").mkdir()
    (run / "tmp/read").write_bytes(b"the first shard of the next save")
    mount.kill_supervisor()
    mount.abort()


def resume(mount):
    run = mount.path / "run"
    checkpoint = run / (run / "latest").read_text()
    assert (checkpoint / "read").read_bytes() == SHARDS["read"]
    with (
        open(checkpoint / "mapped") as file,
        mmap.mmap(file.fileno(), 0, prot=mmap.PROT_READ) as mapping,
    ):
        assert mapping[:] == SHARDS["mapped"]
    # the second copy is of a cached file, for which the worker calls copy_file_range
    source = checkpoint / "copied"
    for copy in (mount.path / "copy", mount.path / "second copy"):
        subprocess.run(["cp", source, copy], check=True, timeout=DEADLINE_S)
        assert copy.read_bytes() == SHARDS["copied"]
        source = copy
    # the time of birth makes the kernel send STATX
    size, _ = subprocess.check_output(["stat", "-c", "%s %W", source], timeout=DEADLINE_S).split()
    assert int(size) == len(SHARDS["copied"])


@pytest.mark.parametrize("kind", ["directory", pytest.param("s3", marks=pytest.mark.services)])
def test_job_resumes_from_the_store(request, make_mount, disk, tmp_path, kind):
    store = S3(request.getfixturevalue("rgw")) if kind == "s3" else Directory(disk)
    (tmp_path / "c.toml").write_text(SETTINGS + store.config)
    options = (*store.options, "--config", str(tmp_path / "c.toml"))
    save_and_die(make_mount(size="256MiB", extra_args=options, env=store.environment))
    resume(make_mount(size="256MiB", extra_args=options, env=store.environment))


def test_job_resumes_on_another_node(own_etcd, tmp_path):
    certificates = tmp_path / "certs"
    make_authority(certificates, 1)
    nodes = NodeMaker(own_etcd(1, make_node(certificates, "127.0.0.1", 1)), is_alone=True)
    nodes.secure(certificates, "abc")
    try:
        nodes.add("b")
        save_and_die(nodes.add("a"), "--until", "replicated")
        resume(nodes.add("c"))
    finally:
        nodes.show_logs()
        nodes.close()
