"""A job of the previous release is killed during an upload to its directory. This version continues the run."""

import contextlib
import math
import os
import shutil
import signal
import subprocess

import pytest

from tests.mount.run.lib import JobSite
from tests.mount.run.restart.test_warm_start import kill
from tests.support.slow_directory import MIB, SlowDirectory
from tests.support.tiers import mostly_long
from tests.support.waiting import wait_until
from tests.support.walking import paths_below
from tests.upgrade.installing import RELEASE_0_5, install

pytestmark = [pytest.mark.mount, pytest.mark.services, pytest.mark.usefixtures("_nothing_left")]

FILE_BYTES = 20 * MIB
SHARDS = 100
CRAWL_MIB_S = 0.25  # a kill can take many seconds on a busy machine
TOOLS = f"""
save() {{ mkdir -p $folder; for f in model optim; do yes $f $1 | head -c {FILE_BYTES} > $folder/$f.data; done
    echo $1 > $folder/step.txt; printf $folder > latest; }}
numbered() {{ folder=step_$1; save $1; }}
in_place() {{ folder=last; save $1; }}
# Weights stay open during all of this save, so that no cut divides it.
sharded() {{ mkdir -p last; {{ yes ema $1 | head -c {2 * MIB}
    yes r $1 | head -c {SHARDS * 4096} | split -b 4096 --additional-suffix=.rng - last/
    in_place $1; }} > last/ema.bin; }}
look() {{ find . -name .ckptfs-tier -prune -o -type f -exec cksum {{}} + | sort; }}
"""
CASES = [
    (save, before, after)
    for save in ("numbered", "in_place")
    for before, after in (("a", "a"), ("a", "b"), ("ab", "cb"), ("ab", "cd"))
]


def bare(directory, script):
    directory.mkdir(exist_ok=True)
    return subprocess.check_output(["sh", "-ec", TOOLS + script], cwd=directory, text=True)


class Run:
    """The starts of a job in a slow directory. *save*: a function of TOOLS."""

    def __init__(self, site, store, release, monkeypatch):
        self._site, self._store, self._release, self._patch = site, store, release, monkeypatch
        self.stored = store.on_server / "run"
        (store.path / "run").mkdir()

    def _start(self, nodes, script, restarts):
        scripts, directory = dict.fromkeys(nodes, "await end"), str(self._store.path / "run")
        scripts[nodes[0]] = f'{TOOLS}cd "$CKPTFS_DIR"; {script}; await end'
        # The nodes share this machine, so only a single one can cover the directory.
        covering = ("--mountpoint", directory) if len(nodes) == 1 else ()
        return self._site.start_step(scripts, "--durable", directory, *covering, restarts=restarts)

    def store_first_save(self, save, nodes, earlier="true"):
        def start_release(arguments, server, **options):
            return subprocess.Popen([*self._release, *arguments[1:]], **options)

        copied = "ckptfs wait --until replicated ." if len(nodes) > 1 else "true"
        script = f"{save} 1; ckptfs wait .; echo first; await go; {save} 2; {copied}; echo second"
        with self._patch.context() as patch:
            patch.setattr("tests.mount.run.lib.Script", start_release)
            self._tasks = self._start(nodes, f"{earlier}; {script}", restarts=0)
        self._tasks[0].until_printed("first\n")

    def await_manifest(self):
        saved = str((self.stored / "last/optim.data").stat().st_mtime_ns)
        folder = self.stored / ".ckptfs-tier/manifests/series"
        wait_until(
            lambda: any(saved in one.read_text() for one in folder.glob("*")), "the manifest"
        )

    def kill_in_second_upload(self, is_far_enough):
        self._store.limit(CRAWL_MIB_S)
        self._site.flag("go")
        self._tasks[0].until_printed("second\n")
        self._store.limit(2)
        wait_until(is_far_enough, "a part of the upload")
        self._store.limit(CRAWL_MIB_S)
        kill(self._tasks)
        self._store.limit(math.inf)

    def kill_in_second_switch(self):
        """Lets the store work in short steps, so that it stands still between the look and the kill."""

        def stop_if_mixed():
            with self._store.paused():
                if is_mixed := len(self.saves_of_shards()) > 1:
                    for task in self._tasks:
                        task.signal_all(signal.SIGSTOP)
                return is_mixed

        self._store.limit(CRAWL_MIB_S)
        self._site.flag("go")
        self._tasks[0].until_printed("second\n")
        self._store.limit(math.inf)
        wait_until(stop_if_mixed, "the middle of the switch", interval_s=0.01)
        kill(self._tasks)

    def saves_of_shards(self):
        return {path.read_bytes().split()[1] for path in self.stored.glob("last/*.rng")}

    def stored_bytes(self):
        total = 0
        for path in paths_below(self.stored):
            with contextlib.suppress(FileNotFoundError):
                total += path.stat().st_blocks * 512
        return total

    def is_mixed(self):
        lines = subprocess.check_output(["head", "-qn1", *self.stored.glob("last/*.data")])
        return {b"1", b"2"} < set(lines.split())

    def check_resume(self, save, nodes, survived, *, is_undone=False):
        load, base = "cksum $(cat latest)/*", self._site.base
        train = f"for n in $(seq $(($(cat $(cat latest)/step.txt) + 1)) 3); do {save} $n; done"
        self._site.flag("end")
        for task in self._start(nodes, f'{load} > "$SHARED/loaded"; {train}', restarts=1):
            task.succeeds()
        assert (base / "loaded").read_text() == bare(base / "control", f"{survived}; {load}")
        if is_undone:
            shutil.rmtree(self.stored / ".ckptfs-aside")
        assert bare(self.stored, "look") == bare(base / "control", f"{train}; look")


@pytest.fixture
def run(tmp_path, monkeypatch, previous, request):
    commit = getattr(request, "param", previous)
    with (
        contextlib.closing(SlowDirectory(tmp_path / "slow", os.getuid())) as store,
        contextlib.closing(JobSite(tmp_path)) as site,
    ):
        yield Run(site, store, install(tmp_path / "release", commit), monkeypatch)


@pytest.mark.parametrize(("save", "before", "after"), mostly_long(CASES, CASES[0]))
def test_job_killed_during_an_upload_resumes(run, save, before, after):
    run.store_first_save(save, before)
    run.kill_in_second_upload(lambda: run.stored_bytes() > 2 * FILE_BYTES + MIB)
    assert run.stored_bytes() < 4 * FILE_BYTES
    run.check_resume(
        save, after, f"{save} 1; {save} 2" if set(before) & set(after) else f"{save} 1"
    )


@pytest.mark.long
@pytest.mark.parametrize("after", "ab")
def test_switch_in_which_the_release_was_killed_is_finished(run, after):
    run.store_first_save("sharded", "a")
    run.kill_in_second_switch()
    assert run.saves_of_shards() == {b"1", b"2"}
    assert list(run.stored.glob(".ckptfs-tier/manifests/intents/*"))
    run.check_resume("sharded", after, "sharded 2")


@pytest.mark.long
@pytest.mark.parametrize("run", [RELEASE_0_5], indirect=True)
def test_save_that_the_release_has_half_replaced_returns(run):
    run.store_first_save("in_place", "a", earlier="in_place 0; sleep 5")
    run.await_manifest()
    run.kill_in_second_upload(run.is_mixed)
    run.check_resume("in_place", "b", "in_place 1", is_undone=True)


@pytest.mark.long
@pytest.mark.parametrize("run", [RELEASE_0_5], indirect=True)
def test_first_save_that_the_release_has_half_replaced_returns(run, request):
    run.store_first_save("in_place", "a")
    run.kill_in_second_upload(run.is_mixed)
    reason = "0.5.0 has kept no copy: it learns unknown names only from their second save"
    request.applymarker(pytest.mark.xfail(reason=reason, strict=True, raises=AssertionError))
    run.check_resume("in_place", "b", "in_place 1", is_undone=True)
