"""This version reads all data of each release, and offers everything that the last one offered."""

from concurrent.futures import ThreadPoolExecutor

import pytest

from tests.support.local_disk import is_on_disk
from tests.support.tiers import mostly_long
from tests.support.waiting import wait_until
from tests.upgrade.files import change, describe, expected, export, fill, train, write
from tests.upgrade.installing import PREVIOUS
from tests.upgrade.interface import is_dropped, list_interface
from tests.upgrade.site import RECORDINGS, RELEASES

OLDEST = "fc23c88"  # only its data is converted
each_release = pytest.mark.parametrize("release", mostly_long(RELEASES, OLDEST, PREVIOUS))


def releases_with(scenario: str) -> list[str]:
    return sorted(path.parent.name for path in RECORDINGS.glob(f"*/{scenario}.xz"))


def save(top):
    write(top / "after/new", 5000)
    write(top / "x/secret", 55)


@each_release
def test_arena_of_a_killed_mount(site, release):
    site.restore(release, "killed")
    mount = site.mount("a")
    save(mount.path)
    assert describe(mount.path) == expected(fill, change, save)


@pytest.mark.parametrize("release", mostly_long(releases_with("disk"), PREVIOUS))
def test_local_disk_of_a_killed_mount(site, release):
    site.restore(release, "disk")
    mount = site.mount("a", "disk")
    assert is_on_disk(mount, mount.path / "run/step_1/large")
    save(mount.path)
    assert describe(mount.path) == expected(fill, change, save)


@each_release
@pytest.mark.parametrize("kind", ["s3", "directory"])
def test_store_of_a_release(site, release, kind):
    site.restore(release, kind)
    mount = site.mount("a", kind)
    assert describe(mount.path, from_store=True) == expected(fill, from_store=True)
    mount.run("verify", "--from", "durable")


@each_release
def test_pending_uploads_are_finished(site, release):
    site.restore(release, "pending")
    mount = site.node("a")
    refused = mount.cli("umount", mount.name, "--discard", check=False)
    assert refused.returncode == 6 and "not durable" in refused.stderr
    for _ in ("the old arena", "the bucket alone"):
        site.mount("a", "s3")
        assert describe(mount.path, from_store=True) == expected(fill, change, from_store=True)
        mount.umount()


@each_release
def test_stopped_cluster_with_pending_uploads(site, release):
    site.restore(release, "cluster")
    with ThreadPoolExecutor() as pool:
        a, b = pool.map(lambda name: site.mount(name, "cluster", "s3"), "ab")
    save(a.path)
    assert describe(a.path) == describe(b.path) == expected(fill, change, save)
    for mount in (a, b):
        mount.run("wait")
    for mount in (a, b):
        mount.umount()
    alone = site.mount("c", "s3")
    assert describe(alone.path, from_store=True) == expected(fill, change, save, from_store=True)


@pytest.mark.parametrize("release", mostly_long(releases_with("offline"), OLDEST, "218d8e6"))
def test_replicas_and_offline_changes(site, release):
    site.restore(release, "offline")
    new = site.mount("c", "cluster")
    site.mount("b", "cluster")
    assert describe(new.path) == expected(fill)
    save(new.path)
    late = site.mount("a", "cluster")
    wait_until(lambda: not late.status()["cluster"]["waiting"], "the offline changes")
    for mount in site.mounts.values():
        assert describe(mount.path) == expected(fill, change, save)


@pytest.mark.long
@pytest.mark.parametrize("release", releases_with("job"))
def test_cluster_with_a_job_and_an_expired_upload(site, release):
    site.restore(release, "job")
    with ThreadPoolExecutor() as pool:
        a, b = pool.map(lambda name: site.mount(name, "cluster", "s3"), "ab")
    b.run("wait")
    assert describe(a.path) == describe(b.path) == expected(train, export)
    for mount in (a, b):
        mount.umount()
    alone = site.mount("c", "s3")
    assert describe(alone.path, from_store=True) == expected(train, export, from_store=True)


def test_nothing_that_the_release_offered_is_missing(site):
    recorded = (RECORDINGS / PREVIOUS / "interface.txt").read_text().splitlines()
    dropped, offered = set(filter(is_dropped, recorded)), list_interface(site)
    missing = sorted(set(recorded) - dropped - offered)
    assert not missing, "\n".join(missing)
    assert not dropped & offered, "DROPPED_KEYS lists keys that are still printed"
