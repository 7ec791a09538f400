"""A job of the previous release is killed during an upload to its directory. This version continues the run."""

from __future__ import annotations

import contextlib
import math
import os
import subprocess

import pytest

from tests.deploy.jobs.lib import JobSite
from tests.deploy.jobs.test_warm_start import kill
from tests.support.slow_directory import MIB, SlowDirectory
from tests.support.tiers import mostly_long
from tests.support.waiting import wait_until
from tests.support.walking import paths_below
from tests.upgrade.installing import install

pytestmark = [pytest.mark.mount, pytest.mark.services, pytest.mark.usefixtures("_nothing_left")]

FILE_BYTES = 20 * MIB
TOOLS = f"""
save() {{ mkdir -p $folder; for f in model optim; do yes $f $1 | head -c {FILE_BYTES} > $folder/$f.data; done
    echo $1 > $folder/step.txt; printf $folder > latest; }}
numbered() {{ folder=step_$1; save $1; }}
in_place() {{ folder=last; save $1; }}
look() {{ find . -name .ckptfs-tier -prune -o -type f -exec cksum {{}} + | sort; }}
"""
CASES = [
    (save, before, after)
    for save in ("numbered", "in_place")
    for before, after in (("a", "a"), ("a", "b"), ("ab", "cb"), ("ab", "cd"))
]


def stored_bytes(store):
    total = 0
    for path in paths_below(store.on_server):
        with contextlib.suppress(FileNotFoundError):
            total += path.stat().st_blocks * 512
    return total


def bare(directory, script):
    directory.mkdir(exist_ok=True)
    return subprocess.check_output(["sh", "-ec", TOOLS + script], cwd=directory, text=True)


@pytest.mark.parametrize(("save", "before", "after"), mostly_long(CASES, CASES[0]))
def test_job_killed_during_an_upload_resumes(tmp_path, monkeypatch, previous, save, before, after):
    release = install(tmp_path / "release", previous)

    def start_release(arguments, server, **options):
        return subprocess.Popen([*release, *arguments[1:]], **options)

    def start(nodes, script, restarts):
        scripts = dict.fromkeys(nodes, "await end")
        scripts[nodes[0]] = f'{TOOLS}cd "$CKPTFS_DIR"; {script}; await end'
        # The nodes share this machine, so only a single one can cover the directory.
        covering = ("--mountpoint", str(directory)) if len(nodes) == 1 else ()
        return site.start_step(scripts, "--durable", str(directory), *covering, restarts=restarts)

    with (
        contextlib.closing(SlowDirectory(tmp_path / "slow", os.getuid())) as store,
        contextlib.closing(JobSite(tmp_path)) as site,
    ):
        (directory := store.path / "run").mkdir()
        copied = "ckptfs wait --until replicated ." if len(before) > 1 else "true"
        script = f"{save} 1; ckptfs wait .; echo first; await go; {save} 2; {copied}; echo second"
        with monkeypatch.context() as patch:
            patch.setattr("tests.deploy.jobs.lib.Script", start_release)
            tasks = start(before, script, restarts=0)
        tasks[0].until_printed("first\n")
        store.limit(1)
        site.flag("go")
        tasks[0].until_printed("second\n")
        wait_until(lambda: stored_bytes(store) > 2 * FILE_BYTES + MIB, "a part of the upload")
        kill(tasks)
        assert stored_bytes(store) < 4 * FILE_BYTES
        store.limit(math.inf)

        load = "cksum $(cat latest)/*"
        train = f"for n in $(seq $(($(cat $(cat latest)/step.txt) + 1)) 3); do {save} $n; done"
        site.flag("end")
        for task in start(after, f'{load} > "$SHARED/loaded"; {train}', restarts=1):
            task.succeeds()
        survived = f"{save} 1; {save} 2" if set(before) & set(after) else f"{save} 1"
        control = tmp_path / "control"
        assert (tmp_path / "loaded").read_text() == bare(control, f"{survived}; {load}")
        assert bare(store.on_server / "run", "look") == bare(control, f"{train}; look")
