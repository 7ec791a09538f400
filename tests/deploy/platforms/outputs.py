"""GROMACS and a job with h5py, without root, lose their node and its /dev/shm, and continue with complete outputs.

Both keep their outputs open, and sync them before they note their progress. The control is the job without ckptfs.
"""

import contextlib
import re
import subprocess

import h5py
import pytest

from tests.mount.run.losable import LosableNodes

STORE_MIB_S = 20
FRAME_STEPS, MORE_STEPS = 20, 200
TOPOLOGY = """#include "oplsaa.ff/forcefield.itp"
#include "oplsaa.ff/spc.itp"
[ system ]
water
[ molecules ]
SOL 216
"""
PARAMETERS = f"""nsteps = -1
dt = 0.002
coulombtype = reaction-field
rcoulomb = 0.7
rvdw = 0.7
tcoupl = v-rescale
tc-grps = System
tau-t = 0.1
ref-t = 300
nstxout = {5 * FRAME_STEPS}
nstxout-compressed = {FRAME_STEPS}
nstcalcenergy = {FRAME_STEPS}
nstenergy = {FRAME_STEPS}
nstlog = {FRAME_STEPS}
"""
PREPARE = "gmx -quiet grompp -f ~/md.mdp -p ~/md.top -c /usr/share/gromacs/top/spc216.gro -o md.tpr"
MDRUN = "gmx -quiet mdrun -deffnm md -nt 1 -cpt 0.05 -cpi md.cpt"

pytestmark = [
    pytest.mark.mount,
    pytest.mark.parametrize(
        ("prefix", "nodes"),
        [("", "a"), ("ckptfs run --over .", "a"), ("ckptfs run --over .", "abc")],
        ids=["control", "one-node", "replicas"],
    ),
]


@pytest.fixture
def site(_nothing_left):
    with contextlib.closing(LosableNodes(STORE_MIB_S)) as made:
        yield made


def run_until_stored(site, prefix, nodes, script, name):
    """Runs a script on the first node, until the store has had three versions of the file *name*."""
    others = "until [ -e ~/failed ]; do sleep 0.5; done; exit 1"
    site.start(nodes, f"if [ $SLURM_PROCID = 0 ]; then {script}; else {others}; fi", prefix)
    versions = set()

    def is_new():
        with contextlib.suppress(FileNotFoundError):
            versions.add((site.on_server / name).read_bytes())
        return len(versions) > before

    while (before := len(versions)) < 3:
        site.until(is_new, f"a new {name} in the store", 0.5)


def lose_and_continue(site, prefix, nodes, script):
    """Returns the output of the script on a new node."""
    site.lose(nodes[0])
    (site.home / "failed").touch()
    for node in nodes[1:]:
        site.finish(node)
    site.start("n", script, prefix)
    status, output = site.finish("n")
    assert status == 0, output
    return output


def test_gromacs_continues_with_all_frames(site, prefix, nodes):
    (site.home / "md.top").write_text(TOPOLOGY)
    (site.home / "md.mdp").write_text(PARAMETERS)
    run_until_stored(site, prefix, nodes, f"{PREPARE}; {MDRUN}", "md.cpt")
    output = lose_and_continue(site, prefix, nodes, f"{MDRUN} -nsteps {MORE_STEPS}")
    resumed = int(re.search(r"continuing from step (\d+)", output)[1])
    assert resumed > 0

    def dump(option, name):
        return subprocess.check_output(["gmx", "-quiet", "dump", option, site.on_server / name])

    for text, pattern, every in (
        (dump("-f", "md.xtc"), rb"step= *(\d+)", FRAME_STEPS),
        (dump("-f", "md.trr"), rb"step= *(\d+)", 5 * FRAME_STEPS),
        (dump("-e", "md.edr"), rb" step: *(\d+)", FRAME_STEPS),
        ((site.on_server / "md.log").read_bytes(), rb"Step +Time\n *(\d+)", FRAME_STEPS),
    ):
        steps = set(map(int, re.findall(pattern, text)))
        assert not set(range(0, resumed + MORE_STEPS + 1, every)) - steps, pattern


def test_h5py_continues_with_all_batches(site, prefix, nodes):
    script = f"python3 {site.source}/tests/deploy/platforms/restarted_jobs/with_h5py.py"
    run_until_stored(site, prefix, nodes, script, "progress.json")
    (site.home / "pause").touch()  # on any filesystem, HDF5 may not survive a loss during its flush
    site.until((site.home / "paused").exists, "the pause")
    output = lose_and_continue(site, prefix, nodes, script)
    resumed = int(re.search(r"continues after batch (\d+)", output)[1])
    assert resumed >= 3
    with h5py.File(site.on_server / "features.h5") as file:
        assert [set(row) for row in file["rows"]] == [{batch} for batch in range(1, resumed + 6)]
