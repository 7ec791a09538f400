"""The decisions behind a warm start: who founds the cluster, when a claim ends, and which changes etcd keeps."""

import random
from types import SimpleNamespace

import pytest
import trio

from fs.safety_times import OVERDUE_S, TERM_S
from fs.storage import ownership
from fs.storage.base import StoreRefused
from fs.storage.boards import board_in_store
from fs.storage.owner import Owner, release_ended
from mount.config.settings import check_node
from mount.forming import own_address
from mount.forming.etcd.etcd_process import EtcdProcess
from mount.forming.state import certificates
from mount.forming.state.raft_log import WAL, RaftLog
from mount.forming.state.state_dir import NodeConfig, StateDir
from mount.forming.state.tokens import JoinToken
from mount.run.claiming import claim as claims
from mount.run.restart.offers import Ram, RamOffer, plan_start
from mount.run.scheduler.step import find_step
from mount.system.run_dir import RunDir
from replicator.cluster import probes
from replicator.cluster.etcd import Etcd, Txn
from replicator.cluster.transport.tls import CA, CERTIFICATE, KEY
from tests.support.nodes.memory_store import MemoryStore
from tests.support.waiting import DEADLINE_S


def test_all_nodes_plan_the_same_start_with_distinct_names():
    rng, names = random.Random(1), ["h-0", "h-1", "h-2", "h-1.0", "h-1.1", "x" * 64]
    for _ in range(2000):
        offers = []
        for node in rng.sample(names, rng.randint(1, 5)):
            position = rng.choice([(0, 0), (rng.randint(1, 2), rng.randint(1, 3))])
            with_arena = RamOffer(
                node, "m-l", Ram.NODE, rng.choice(names), position, rng.randrange(3)
            )
            offers.append(rng.choice([with_arena, RamOffer(node, "m-l", Ram(rng.randrange(2)))]))
        plan = plan_start(offers, offers[0].node)
        received = [RamOffer.parse(offer.words()) for offer in rng.sample(offers, len(offers))]
        assert plan_start(received, offers[0].node) == plan
        by_name = {plan.names[offer.node]: offer for offer in offers}
        assert len(by_name) == len(offers)
        for name in by_name:
            check_node(name, {})
        assert by_name[plan.founder].position == max(offer.position for offer in offers)
        assert all(by_name[name].arena_node == name for name in plan.survivors)
        arenas = {offer.arena_node for offer in offers} - {""}
        assert plan.survivors == (arenas if any(by_name[plan.founder].position) else set())


@pytest.mark.parametrize(
    ("ports", "job", "limit_s"),
    [
        ("REFUSED SILENT", "7", 0),
        ("REFUSED SILENT SILENT", "7", OVERDUE_S),
        ("SILENT", "7", OVERDUE_S),
        ("REFUSED REFUSED ANSWERED", "7", TERM_S),
        ("REFUSED", "8", TERM_S),  # in another network, that is another machine
    ],
)
def test_claim_ends_early_only_on_proof(tmp_path, monkeypatch, ports, job, limit_s):
    store, pauses_s = MemoryStore(), []
    monkeypatch.setattr(probes, "knock", lambda address, _: probes.Knock[address])
    monkeypatch.setattr(claims, "pause_start", pauses_s.append)
    monkeypatch.setattr(claims, "time", SimpleNamespace(monotonic=lambda: sum(pauses_s)))
    monkeypatch.setattr(Owner, "age_s", lambda _: sum(pauses_s))

    def claim_of(job):
        environ = {"SLURM_JOB_ID": job, "SLURM_STEP_ID": "0", "SLURM_STEP_NUM_NODES": "1"}
        step, run = find_step(environ, "a"), RunDir("job", tmp_path)
        return claims.JobClaim(step, run, store, board_in_store(store, ""))

    ownership.Ownership(store, Owner("old", "old")).claim()
    addresses = dict(zip("abc", ports.split(), strict=False))
    claim_of("7").record("old", dict.fromkeys(addresses, "far-away"), addresses)
    assert (claim := claim_of(job)).await_predecessor([], "", {}).id == "old"
    assert (sum(pauses_s), claim.follows_silence) == (limit_s, limit_s > 0)


def test_replaced_job_stops_before_its_next_renewal(monkeypatch):
    monkeypatch.setattr(ownership, "FENCE_S", -1)
    store = MemoryStore()
    claim = ownership.Ownership(store, Owner("old", "old"), is_job=True)
    claim.claim()
    owned = ownership.OwnedStore(store, claim)
    assert not release_ended(store, "another", "new")
    owned.put("latest", b"1", {})
    assert release_ended(store, "old", "new")
    with pytest.raises(StoreRefused, match="taken over"):
        owned.put("latest", b"2", {})


def state_of_member(path) -> StateDir:
    state, authority, key = StateDir(path), certificates.Authority.create(1), certificates.new_key()
    state.make()
    certificate = authority.issue(certificates.signing_request(key), ["a", "127.0.0.1"], 1)
    for name, text in ((CA, authority.certificate), (KEY, key), (CERTIFICATE, certificate)):
        (state.tls / name).write_text(text)
    token = JoinToken(certificates.fingerprint(authority.certificate)).record(1)
    state.save(NodeConfig("a", own_address.choose("127.0.0.1", 0, []), {}, first_token=token))
    return state


@pytest.mark.services
def test_copy_of_a_torn_log_has_all_its_whole_entries(tmp_path):
    """The log is cut at each byte near its end. A cut right after an entry leaves it uncommitted, as on a follower."""
    old, new = state_of_member(tmp_path / "old"), state_of_member(tmp_path / "new")

    async def run(state: StateDir, *transactions: Txn) -> bytes | None:
        process = EtcdProcess(state)
        try:
            endpoint = process.start_alone(
                "--snapshot-count=1000", "--heartbeat-interval=20", "--election-timeout=100"
            )
            etcd = Etcd([endpoint], certificates=state.tls, give_up_s=DEADLINE_S)
            for txn in transactions:
                await etcd.txn(txn)
            return (await etcd.get(b"step"))[0].value
        finally:
            await process.stop(DEADLINE_S)

    trio.run(run, old, Txn().put(b"step", b"1"))
    database = old.etcd_data / "member/snap/db"
    before = database.read_bytes()
    trio.run(run, old, Txn().put(b"step", b"second"))
    database.write_bytes(before)  # etcd writes it only every 100 ms
    log = RaftLog(old.etcd_data)
    log.shrink()
    (tail,) = (old.etcd_data / WAL).iterdir()
    data = tail.read_bytes()
    value_at = data.rindex(b"second")
    tail.write_bytes(data[:value_at] + bytes(4096))
    without = RaftLog(old.etcd_data).position
    for end in range(value_at - 80, len(data) + 1):
        tail.write_bytes(data[:end] + bytes(4096))
        if RaftLog(old.etcd_data).position > without:
            break
    assert end >= value_at + len(b"second")
    RaftLog(old.etcd_data).copy_committed(new.etcd_data)
    assert trio.run(run, new) == b"second"
