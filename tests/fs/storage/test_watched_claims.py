"""A mount or a job takes a store only after it has watched the owner's silence, whatever the clocks say."""

import contextlib
import os
import shutil
import subprocess
import time
from types import SimpleNamespace

import msgspec
import pytest
import trio

from fs.errors import CkptfsError
from fs.safety_times import CLAIM_S, JOB_RENEW_S, RENEW_S, TERM_S, VALID_S, WATCH_S, term_of
from fs.storage import ownership
from fs.storage.base import HIDDEN, OWNER_KEY, StoreRefused
from fs.storage.boards import board_in_store
from fs.storage.directory.store import DirectoryStore
from fs.storage.object_metadata import MAX_VERSION
from fs.storage.owner import Owned, Owner, OwnerUnknown, read_owner
from fs.storage.ownership import Ownership
from fs.storage.use_mark import STAMP_NS, UseMark, may_be_cleaned, write_mark
from mount.run.claiming import claim as claims
from mount.run.scheduler.step import find_step
from mount.system.run_dir import RunDir
from tests.support.nodes.memory_store import MemoryStore

CLOCKS_S = 0, 600, -600


class Site:
    """A store on a virtual clock, whose owner renews its record every *period_s*."""

    def __init__(self, monkeypatch, tmp_path):
        self.store, self.now_s, self.period_s = MemoryStore(), 0.0, 0.0
        self._run = RunDir("job", tmp_path)
        clock = SimpleNamespace(monotonic=lambda: self.now_s, time_ns=time.time_ns)
        for module in (ownership, claims):
            monkeypatch.setattr(module, "time", clock)
        monkeypatch.setattr(claims, "pause_start", self.sleep)
        monkeypatch.setattr(claims.Stopwatch, "look", lambda _: self.now_s)

    def own(self, ahead_s, term_s=TERM_S):
        self._owner = ahead_s, term_s
        renewed_ns = time.time_ns() + int(ahead_s * 1e9)
        record = Owner("old", "old", renewed_ns=renewed_ns, term_s=term_s)
        self.store.put(OWNER_KEY, msgspec.json.encode(record), {})

    def sleep(self, seconds):
        self.now_s += seconds
        if self.period_s and not self.now_s % self.period_s:
            self.own(*self._owner)

    def mount(self):
        """Returns when a new mount has got the store."""
        claim = Ownership(self.store, Owner.of_mount("new", "/run/new", os.getpid()))
        while self.now_s < 10 * CLAIM_S:
            try:
                claim.claim()
                return self.now_s
            except OwnerUnknown:
                self.sleep(1)
        raise AssertionError("it waits for ever")

    def job(self):
        step, board = find_step({}, "a"), board_in_store(self.store, "")
        claims.JobClaim(step, self._run, self.store, board).await_predecessor([], "", {})
        return self.now_s


@pytest.fixture
def site(monkeypatch, tmp_path):
    return Site(monkeypatch, tmp_path)


@pytest.mark.parametrize("ahead_s", CLOCKS_S)
@pytest.mark.parametrize("start", [Site.mount, Site.job])
@pytest.mark.parametrize(("period_s", "term_s"), [(RENEW_S, TERM_S), (JOB_RENEW_S, WATCH_S)])
def test_no_clock_takes_the_store_of_a_live_owner(site, ahead_s, start, period_s, term_s):
    site.own(ahead_s, term_s)
    site.period_s = period_s
    with pytest.raises(CkptfsError, match="belongs to old"):
        start(site)
    assert (read_owner(site.store).id, read_owner(site.store).released) == ("old", False)


@pytest.mark.parametrize("ahead_s", CLOCKS_S)
@pytest.mark.parametrize("start", [Site.mount, Site.job])
def test_no_clock_delays_the_successor_of_a_dead_mount(site, ahead_s, start):
    site.own(ahead_s)
    assert start(site) == TERM_S > VALID_S


@pytest.mark.parametrize("start", [Site.mount, Site.job])
def test_the_term_follows_the_lease_of_the_owner(site, start):
    site.own(0, term_of(120))
    assert start(site) > 2 * 120 + RENEW_S


def test_no_clock_lets_a_mount_replace_a_job_that_renews_late(site):
    site.own(-600, WATCH_S)
    site.period_s = 2 * JOB_RENEW_S
    with pytest.raises(Owned):
        site.mount()


@pytest.mark.parametrize("is_dead", [False, True])
@pytest.mark.parametrize("prefixes", [("", "run"), ("run", "")])
def test_the_store_tells_the_age_of_a_nested_claim(tmp_path, prefixes, is_dead):
    (tmp_path / "run").mkdir()
    old, new = (DirectoryStore(str(tmp_path / prefix)) for prefix in prefixes)
    then_ns = time.time_ns() - 600 * 10**9
    old.put(OWNER_KEY, msgspec.json.encode(Owner("old", "old", renewed_ns=then_ns)), {})
    if is_dead:  # otherwise its clock is late
        os.utime(tmp_path / prefixes[0] / OWNER_KEY, ns=(then_ns, then_ns))
    with contextlib.nullcontext() if is_dead else pytest.raises(Owned, match="overlaps"):
        Ownership(new, Owner("new", "new")).claim()


@pytest.mark.parametrize("start", [Site.mount, Site.job])
@pytest.mark.parametrize("is_used", [False, True])
def test_only_a_used_store_without_a_record_is_watched(site, start, is_used):
    site.store.put("run/step_1.pt", b"of a single mount", {"ckptfs-generation": "7"})
    if is_used:
        write_mark(site.store, UseMark("old", 1, 1))
    assert start(site) == TERM_S * is_used


def test_the_objects_of_a_nested_store_show_no_use(site):
    site.store.put("run/step_1.pt", b"", {"ckptfs-generation": str(MAX_VERSION)})
    site.store.put(f"run/{OWNER_KEY}", msgspec.json.encode(Owner("a", "a", released=True)), {})
    assert site.mount() == 0


@pytest.mark.parametrize("start", [Site.mount, Site.job])
def test_the_objects_of_a_cluster_show_its_use(site, start):
    site.store.put("run/step_1.pt", b"", {"ckptfs-generation": str(MAX_VERSION)})
    site.period_s, site._owner = RENEW_S, (0, TERM_S)
    with pytest.raises(CkptfsError, match="belongs to old"):
        start(site)


def test_an_object_that_may_not_be_read_delays_no_mount(site, monkeypatch):
    def refuse(key):
        raise StoreRefused(f"{key}: access denied")

    site.store.put("private", b"", {})
    monkeypatch.setattr(site.store, "head", refuse)
    assert site.mount() == 0


@pytest.mark.parametrize("version", [7, MAX_VERSION])
@pytest.mark.parametrize("is_nested", [False, True])
def test_the_files_of_a_cluster_show_its_use_of_a_directory(site, tmp_path, version, is_nested):
    site.store = DirectoryStore(str(tmp_path))
    site.store.put("run/step_1.pt", b"weights", {"ckptfs-generation": str(version)})
    shutil.rmtree(tmp_path / HIDDEN)
    if is_nested:
        (tmp_path / "run" / HIDDEN).mkdir()
    assert site.job() == 0
    assert site.mount() == TERM_S * (version == MAX_VERSION and not is_nested)


@pytest.mark.parametrize("is_released", [False, True])
def test_an_emptied_directory_is_free_only_after_a_release(site, tmp_path, is_released):
    site.store = DirectoryStore(str(tmp_path))
    (claim := Ownership(site.store, Owner("old", "cluster"))).claim()
    write_mark(site.store, UseMark("old", 1, 1))
    if is_released:
        trio.run(claim.release)
    shutil.rmtree(tmp_path / HIDDEN)
    assert site.mount() == (0 if is_released else TERM_S)


def test_only_a_deletion_makes_a_directory_look_cleaned(tmp_path):
    store, seen = DirectoryStore(str(tmp_path)), []
    for step in (
        "true",
        f"mkdir {HIDDEN}",
        "mkdir run",
        "touch run/a b",
        f"rmdir {HIDDEN}",
        "mv b c",
    ):
        time.sleep(2 * STAMP_NS / 1e9)
        subprocess.run(step.split(), cwd=tmp_path, check=True)
        seen.append(may_be_cleaned(store))
    assert seen == [False, False, False, False, True, False]
    assert not may_be_cleaned(MemoryStore())
