"""A mount of release 0.7.0 dies while it replaces a checkpoint in its bucket. This version continues the run."""

import contextlib

import pytest
import xxhash

from tests.support.services.fault_proxy import FaultProxy
from tests.support.services.s3_faults import black_hole
from tests.support.tiers import mostly_long
from tests.support.waiting import wait_until
from tests.upgrade.installing import RELEASE_0_7, install

pytestmark = [
    pytest.mark.frameworks,
    pytest.mark.filterwarnings("ignore:torch.distributed is", "ignore:Detected an existing"),
]

RUN = "ckpt/run/"
FEW, MANY = 6, 600  # tensors; 0.7.0 has uploaded an index above 64 KiB in another way


def save(mount, step, tensors):
    """Overwrites the run's checkpoint with real DCP. Returns the checksums of its files."""
    import torch
    import torch.distributed.checkpoint as dcp

    state = {f"layer{n}": torch.full([(3 << 19) // tensors], float(step)) for n in range(tensors)}
    dcp.save(state, storage_writer=dcp.FileSystemWriter(mount.path / "run/last", thread_count=3))
    return shown(mount)


def shown(mount):
    paths = (mount.path / "run/last").iterdir()
    return {f"last/{path.name}": xxhash.xxh3_64_hexdigest(path.read_bytes()) for path in paths}


def stored(site):
    def checksum(key):
        body = site.rgw.owner.get_object(Bucket=site.name, Key=key)["Body"]
        return xxhash.xxh3_64_hexdigest(body.read())

    keys = [key for key in site._object_keys() if key.startswith(RUN) and not key.endswith("/")]
    return {key.removeprefix(RUN): checksum(key) for key in keys}


def await_manifest(site, mount):
    """Release 0.7.0 takes .metadata for an output if it sees the rename before the close. A new worker looks again."""

    def has_manifest():
        return any("/series/" in key for key in site._object_keys())

    with contextlib.suppress(AssertionError):
        return wait_until(has_manifest, "the manifest", limit_s=10)
    mount.run("restart")
    return wait_until(has_manifest, "the manifest")


def silence_after(proxy, changes):
    """Lets the bucket answer nothing after so many changes of the run. Returns a test for that."""
    seen = []

    def is_silent(_=None):
        return sum(request.key.startswith(RUN) for request in seen) >= changes

    proxy.on_change = seen.append
    proxy.inject(black_hole(), when=is_silent, times=None)
    return is_silent


CASES = [(tensors, changes) for tensors in (FEW, MANY) for changes in range(1, 5)]


@pytest.mark.parametrize(("tensors", "changes"), mostly_long(CASES, CASES[1]))
def test_run_resumes_from_one_whole_save(site, tmp_path, tensors, changes):
    with FaultProxy(site.rgw.port) as proxy:
        site.endpoint, site.command = proxy.url, install(tmp_path / "code", RELEASE_0_7)
        old = site.mount("a", "s3")
        first = save(old, 1, tensors)
        old.run("wait")
        await_manifest(site, old)
        is_silent = silence_after(proxy, changes)
        second = save(old, 2, tensors)
        wait_until(is_silent, "a part of the switch")
        old.abort()
        proxy.heal()
        assert any("/intents/" in key for key in site._object_keys())
        assert stored(site) not in (first, second)

        site.command = ()
        new = site.mount("b", "s3", "take-over")
        # Amazon S3 refuses to complete the upload of a large index whose key 0.7.0 has deleted.
        assert shown(new) == (second if tensors == FEW else first)
        third = save(new, 3, tensors)
        new.run("wait")
        assert stored(site) == third
        new.run("umount", "--discard")
