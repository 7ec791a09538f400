"""A job recovers the quorum of its etcd after a death, and never because of silence."""

import contextlib
import json
import random
import signal
import subprocess
import time
from types import SimpleNamespace

import greenlet
import pytest

from fs.safety_times import VANISHED_S
from mount.config.settings import Settings
from mount.run.meeting.meeting import Meeting, Stage
from mount.run.scheduler.step import JobStep
from mount.run.team.quorum import DROPPED, TieBreak
from mount.run.team.roll_call import BoardRollCall, runs_elastic_launcher
from mount.run.team.team import OUTAGE_LEASES
from tests.cluster.network import net as networks
from tests.mount.run import lib
from tests.mount.run.leaving.test_failed_node import READ, TWO_SAVES, is_stored
from tests.mount.run.test_alone import HOURLY, SAVE
from tests.mount.run.test_cluster import with_etcd
from tests.support import harness
from tests.support.waiting import wait_until

long = pytest.mark.long
# only RAM has step_2
REPLICATED = TWO_SAVES + 'ckptfs wait --until replicated "$CKPTFS_DIR"; echo ready\n'
PAUSE_S = (OUTAGE_LEASES + 2) * Settings().lease_s


@pytest.fixture
def site(site):
    site.config.write_text(HOURLY)
    return site


def test_one_of_all_bidders_wins_in_any_order():
    main = greenlet.getcurrent()

    def bid(node, notes, winners):
        def names():
            listing = set()
            for name in sorted(notes):  # others go on during a listing
                main.switch()
                listing.add(name)
            main.switch()
            return listing

        def write(name, text):
            main.switch()
            notes.add(name)

        board = SimpleNamespace(is_private=True, names=names, write=write)
        meeting = Meeting(board, JobStep("job", "0", 0, 3, 0, node), [], "session")
        tie = TieBreak(meeting)
        while node not in meeting.posted(DROPPED) and node not in winners:
            if tie.try_lock(()):
                winners.append(node)
                for other in "abc".replace(node, ""):
                    meeting.post(DROPPED, other)
        tie.withdraw()

    seen = set()
    for seed in range(500):
        rng, notes, winners = random.Random(seed), set(), []
        nodes = {node: greenlet.greenlet(bid) for node in "abc"}
        while running := [node for node in nodes if not nodes[node].dead]:
            node = rng.choice(running)
            nodes[node].switch(node, notes, winners)
        assert len(winners) == 1, seed
        seen.update(winners)
    assert len(seen) > 1


@with_etcd
@pytest.mark.parametrize(
    "nodes", ["ba", pytest.param("ab", marks=long), pytest.param("acb", marks=long)]
)
def test_survivor_stores_its_replicas_and_a_last_save(site, nodes):
    """Node b survives, and saves in its handler of SIGTERM. The first node is the elected one."""
    handler = f"last() {{ {READ}{SAVE.format(3)} exit 9; }}; trap last TERM; echo ready\n"
    scripts = {
        node: {"a": REPLICATED, "b": handler, "c": ""}[node] + "await never" for node in nodes
    }
    started = site.start_step(scripts, "--replicas", str(len(nodes) - 1))
    tasks = dict(zip(nodes, started, strict=True))
    for node in "ab":
        tasks[node].until_printed("ready")
    b = tasks.pop("b")
    for task in tasks.values():
        task.kill_all()
    harness.kill_pid(b.process.pid, signal.SIGTERM)
    assert b.wait() == 9, b.output
    assert "2" in b.output.splitlines() and "has lost node" in b.output
    assert is_stored(site, 3) and site.is_released()


@with_etcd
@long
def test_survivor_of_a_failed_command_stores_its_replicas(site):
    a, b = site.start_step({"a": REPLICATED + "await never", "b": "await dead; exit 9"})
    a.until_printed("ready")
    a.kill_all()
    site.flag("dead")
    assert b.wait() == 9, b.output
    assert (site.store / "step_2/w.pt").read_text() == "2\n" and site.is_released()


@with_etcd
@long
def test_survivor_without_a_store_reads_its_replicas(site):
    """The nodes meet in the home directory, and have no owner record that could break a tie."""
    site.config.write_text("")  # its rule needs a store
    write = 'echo kept > "$CKPTFS_DIR/f"; ckptfs wait --until replicated "$CKPTFS_DIR"; '
    handler = 'last() { cat "$CKPTFS_DIR/f"; exit 9; }; trap last TERM; '
    scripts = {"a": write + "echo ready; await never", "b": handler + "echo ready; await never"}
    a, b = site.start_step(scripts, "--durable", "none")
    for task in (a, b):
        task.until_printed("ready")
    a.kill_all()
    harness.kill_pid(b.process.pid, signal.SIGTERM)
    assert b.wait() == 9 and "kept" in b.output, b.output


@with_etcd
@long
@pytest.mark.parametrize(("part", "status"), [("etcd", 0), ("node", 0), ("node", 9)])
def test_end_waits_for_a_paused_part(site, part, status):
    a, b = site.start_step({"a": REPLICATED + "await end", "b": f"await end; exit {status}"})
    a.until_printed("ready")
    agent = json.loads(next(a.node.run_dir.glob("job-*/agent.json")).read_bytes())
    pids = {agent["etcd_pid"]} if part == "etcd" else {*a.node.pids(), a.process.pid}
    for pid in pids:
        harness.kill_pid(pid, signal.SIGSTOP)
    site.flag("end")
    time.sleep(PAUSE_S)
    assert b.process.poll() is None and not list(site.board.glob("bid.*")), b.output
    for pid in pids:
        harness.kill_pid(pid, signal.SIGCONT)
    assert (a.wait(), b.wait()) == (0, status), a.output + b.output
    assert is_stored(site, 2) and site.is_released() and site.leftovers() == []


@pytest.fixture
def net(site, monkeypatch):
    """Gives each node of a step a network of its own."""
    if reason := networks.why_not():
        pytest.skip(reason)
    script, program = lib.Script, str(harness.REPO_ROOT / "tests/support/forking/run_in_network.py")

    def in_network(arguments, *, server, env, **options):
        node = env["SLURMD_NODENAME"]
        words = [made.address[node] if word == "127.0.0.1" else word for word in arguments[1:]]
        command = [program, made.namespace_file(node), *words]
        return script(command, server="jobs in networks", env=env, **options)

    monkeypatch.setattr(lib, "Script", in_network)
    with contextlib.closing(networks.Net("abc")) as made:
        yield made


@with_etcd
@long
def test_cut_link_does_not_split_a_healthy_job(site, net):
    a, b = site.start_step({"a": REPLICATED + "await cut", "b": "await cut; " + SAVE.format(3)})
    a.until_printed("ready")
    net.cut("a")
    site.flag("cut")
    time.sleep(PAUSE_S)
    assert not list(site.board.glob("bid.*"))
    net.heal("a")
    assert (a.wait(), b.wait()) == (0, 0), a.output + b.output
    assert is_stored(site, 3) and site.leftovers() == []


@with_etcd
@long
@pytest.mark.parametrize("end_of_a", ["await cut; exit 9", "await never"])
def test_store_breaks_the_tie_and_the_loser_ends(site, net, end_of_a):
    a, b = site.start_step({"a": REPLICATED + end_of_a, "b": "await cut; exit 9"})
    a.until_printed("ready")
    net.cut("a")
    site.flag("cut")
    loser, winner = sorted((a, b), key=lib.Task.wait)
    assert (loser.wait(), winner.wait()) == (6, 9), a.output + b.output
    assert "was cut off" in loser.output and "has lost node" not in loser.output
    assert is_stored(site, 2) and site.is_released()
    assert list(loser.node.run_dir.glob("job-*/index/index.sqlite"))
    wait_until(lambda: not loser.node.pids(), "the end of the loser's processes")


@with_etcd
@long
def test_handler_saves_after_the_other_node_has_lost_power(site, net):
    handler = f"last() {{ {SAVE.format(3)} exit 0; }}; trap last TERM; echo ready; await never"
    a, b = site.start_step({"a": REPLICATED + "await never", "b": handler})
    for task in (a, b):
        task.until_printed("ready")
    net.cut("a")
    a.kill_all()
    harness.kill_pid(b.process.pid, signal.SIGTERM)
    b.succeeds()
    assert is_stored(site, 3) and site.is_released()


@with_etcd
@long
def test_node_that_is_cut_off_loses_to_a_quorum(site, net):
    scripts = {"a": REPLICATED + "await cut; exit 9", "b": "await end; " + READ, "c": "await end"}
    a, b, c = site.start_step(scripts)
    a.until_printed("ready")
    net.cut("a")
    site.flag("cut")
    assert a.wait() == 6 and "was cut off" in a.output, a.output
    site.flag("end")
    assert (b.wait(), c.wait()) == (0, 0), b.output + c.output
    assert is_stored(site, 2) and site.is_released()


@pytest.mark.parametrize(
    ("has_ended", "is_alive", "look_s"), [(1, 0, 2), (0, 0, 2), (1, 1, 2), (1, 0, 200)]
)
def test_only_an_ended_job_gives_up_a_node_without_any_sign(has_ended, is_alive, look_s):
    """With long times between the looks, the store hangs."""
    notes = {}
    board = SimpleNamespace(is_private=True, names=lambda: set(notes), write=notes.__setitem__)
    a, b = (Meeting(board, JobStep("job", "0", 0, 2, 0, node), [], "session") for node in "ab")
    a.nodes = b.nodes = {"a", "b"}
    if has_ended:
        b.mark(Stage.ENDED)
    calls = BoardRollCall(a), BoardRollCall(b)
    for now_s in range(0, 600, look_s):
        if is_alive:
            assert not calls[0].have_vanished({"a", "b"}, {"b"}, now_s)
        is_due = has_ended and not is_alive and look_s == 2 and now_s > VANISHED_S
        assert calls[1].have_vanished({"a", "b"}, {"a"}, now_s) == is_due


@with_etcd
@long
def test_successful_survivor_ends_without_a_signal(site, net):
    a, b = site.start_step({"a": REPLICATED + "await never", "b": "await cut"})
    a.until_printed("ready")
    net.cut("a")
    a.kill_all()
    site.flag("cut")
    time.sleep(VANISHED_S)
    b.succeeds()
    assert is_stored(site, 2) and site.is_released()


@pytest.mark.parametrize(
    ("nodes", "is_elastic"), [("=1:2", True), (" 1:16", True), ("=2:2", False), ("=2", False)]
)
def test_elastic_launcher_is_found_below_a_script(nodes, is_elastic):
    script = "sh -c 'echo; read _' --nnodes$0; true"
    pipes = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE}
    with subprocess.Popen(["sh", "-c", script, nodes], **pipes) as shell:
        shell.stdout.readline()
        assert runs_elastic_launcher(shell.pid) == is_elastic
    with subprocess.Popen(
        ["/bin/sh", "-c", "echo; read _"], env={"PET_NNODES": nodes[1:]}, **pipes
    ) as shell:
        shell.stdout.readline()
        assert runs_elastic_launcher(shell.pid) == is_elastic


@with_etcd
@long
def test_elastic_job_ends_its_save_after_a_power_loss(site, net):
    launcher = f"""await cut; sh -c '{SAVE.format(3)}' --nnodes=1:2"""
    a, b = site.start_step({"a": REPLICATED + "await never", "b": launcher})
    a.until_printed("ready")
    net.cut("a")
    a.kill_all()
    site.flag("cut")
    b.succeeds()
    assert is_stored(site, 3)
