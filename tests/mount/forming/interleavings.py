"""Explores every order of the steps of four nodes that use takeover_decision.py, under faults.

`python -m tests.mount.forming.interleavings FAULTS` prints the number of states, or the trace of a violation.

The decision and the records are the real ones. etcd, the elected node and the network are a model. Time passes in ticks
of RENEW_S, and only when no running node has a step left; a pause delays a node between any two steps. A fault hits any
set of nodes at any moment, and ends at any later one. Each reply to a write that decides something can be lost.
Each decision is taken with each of CLOCKS_S, and must not depend on it.
"""

import functools
import itertools
import math
import sys
import time
from collections import deque
from typing import NamedTuple

from fs.safety_times import RENEW_S, TERM_S, VALID_S
from fs.storage.owner import ClusterAddress, Generation, ListedNode, Owner
from fs.storage.use_mark import UseMark
from mount.forming.ownership import takeover_decision
from mount.forming.ownership.takeover_decision import NextStep, Sighting, Situation

CLOCKS_S = 0, 600, -600  # by how much the writer of the record is ahead
TICK_S = RENEW_S + 0.01
VALID, OLDEST = round(VALID_S / RENEW_S), math.ceil(TERM_S / RENEW_S)
HEALING_TICKS = 10
# A replacement at the same address refuses connections, and so does a machine whose processes have crashed.
FAULTS = ("replace", "replace elsewhere", "crash", "pause", "cut", "cut from the store too")
BOOTS = "reboot", "restore"  # the latter from an image that is older than a change of the store
DELETIONS = "delete the record", "delete the hidden folder"
MEMBER, SPARE = "member", "spare"


class Record(NamedTuple):
    cluster: str
    generation: Generation
    listed: tuple[str, ...]
    released: bool = False
    renewed: int = 0  # ticks ago
    led: int = 0


class Node(NamedTuple):
    id: str
    trouble: str = ""
    cluster: str = ""
    generation: Generation = Generation()
    copy: str = ""
    members: tuple[str, ...] = ()  # as it has last seen them
    runs_etcd: bool = True
    is_stale: bool = False  # the store has changed for a whole tick since its copy was cut off
    boot: str = ""  # one of BOOTS, until the node has compared its disk with the store
    unrenewed: int = 0
    unled: int = 0
    gone: int = 0
    writing: tuple[NextStep, Record] | None = (
        None  # a request on its way; it ends if the record changes
    )


class Etcd(NamedTuple):
    cluster: str
    generation: Generation
    members: tuple[str, ...]
    valid: int = 0  # ticks for which its elected node relies on the claim


class World(NamedTuple):
    record: Record | None
    nodes: tuple[Node, ...]
    etcds: frozenset[Etcd] = frozenset()
    refusing: frozenset[str] = frozenset()  # replaced nodes whose address a new machine has
    faults: int = 0  # that may still come
    mark: tuple[str, int] | None = None  # cluster and generation
    is_used: bool = False
    images: tuple[Node, ...] = ()

    def with_node(self, index, **changes):
        nodes = list(self.nodes)
        nodes[index] = nodes[index]._replace(**changes)
        return self._replace(nodes=tuple(nodes))

    def with_etcd(self, old, new):
        return self._replace(etcds=self.etcds - {old} | {new})

    def with_record(self, record):
        old = self.record
        is_led = None in (old, record) or not record.led or old.generation != record.generation
        nodes = tuple(
            one._replace(unrenewed=0, unled=0 if is_led else one.unled, writing=None)
            for one in self.nodes
        )
        return self._replace(record=record, nodes=nodes)


def runs(node):
    return node.trouble not in ("crash", "pause")


def has_store(node):
    return runs(node) and node.trouble != "cut from the store too"


def reaches(one, other):
    return runs(one) and runs(other) and one.trouble == other.trouble


def with_quorum(world, etcd):
    """Returns the nodes that an etcd serves."""
    own = [one for one in world.nodes if one[2:4] == etcd[:2] and one.runs_etcd and runs(one)]
    voters = [one for one in own if one.id in etcd.members and one.copy == MEMBER]
    return [one for one in own if 2 * sum(reaches(one, v) for v in voters) > len(etcd.members)]


def served(world):
    return {
        one.id: nodes
        for etcd in world.etcds
        for nodes in [with_quorum(world, etcd)]
        for one in nodes
    }


def are_members_gone(world, node):
    refusing = {one.id for one in world.nodes if one.trouble == "crash"}
    refusing |= {
        old
        for old in world.refusing
        for one in world.nodes
        if one.id[0] == old[0] and not one.cluster
    }
    others = set(node.members) - {node.id}
    return bool(others) and others <= refusing and not node.trouble


def listed_nodes(ids):
    return tuple(ListedNode(one, "::1", 1) for one in ids)


@functools.cache
def ask(*facts):
    """Returns the real decision, and the record that it writes."""
    results = {ask_with_clock(ahead_s, *facts) for ahead_s in CLOCKS_S}
    assert len(results) == 1, f"a clock decides: {results}"
    return results.pop()


def ask_with_clock(ahead_s, record, mark, is_used, node, answers, quorum):
    owner, now_ns = None, time.time_ns()
    if record is not None:
        renewed_ns, led_ns = (now_ns + round((ahead_s - t * TICK_S) * 1e9) - 1 for t in record[4:])
        nodes = listed_nodes(record.listed)
        address = ClusterAddress("", record.generation, nodes, led_ns, has_mark=True)
        owner = Owner(record.cluster, "", None, renewed_ns, record.released, cluster=address)
    is_read = node.copy == MEMBER and (node.boot or not (record or quorum))
    is_current = node.boot != "restore" and not node.is_stale
    now = Situation(
        owner, mark and UseMark(*mark, position=1), is_used,
        node.id if node.cluster else "", node.cluster, node.generation,
        is_auto=True, has_quorum=bool(quorum), lag_s=lag_of(node),
        may_be_old=bool(node.boot), position=int(is_current) if is_read else None,
        answers=answers, unrenewed_s=node.unrenewed * TICK_S, unled_s=node.unled * TICK_S,
        gone_s=node.gone * TICK_S, late_s=max(0, record.led - 1) * TICK_S if record else 0,
    )  # fmt: skip
    step = takeover_decision.decide(now)
    if step is NextStep.FOUND:
        number = record.generation.number + 1 if record else 1
        # each cluster has a new ID, also one from a restored machine
        cluster = f"{node.id}/{number}" + "+" * (is_used and not record) * (
            1 + len(mark[0]) if mark else 1
        )
        return step, Record(cluster, Generation(number, node.id), (node.id,))
    listed = quorum or (node.id,) * (node.copy == MEMBER)
    address = ClusterAddress("", node.generation, listed_nodes(listed), now_ns, has_mark=True)
    own = Owner(node.cluster, "", None, now_ns, cluster=address)
    if (new := takeover_decision.next_record(now, step, own, *listed_nodes([node.id]))) is None:
        return step, None
    listed = tuple(sorted(one.id for one in new.cluster.nodes))
    led = 0 if new.cluster.led_ns == now_ns else record.led
    return step, Record(new.id, new.cluster.generation, listed, new.released, 0, led)


def lag_of(node):
    return {MEMBER: 0.0, SPARE: 6.0}.get(node.copy)


def steps_of(world, index, quorums):
    """Yields the results of a node's next step."""
    node, record = world.nodes[index], world.record
    if node.writing is not None:
        step, new = node.writing
        written = world.with_record(new)
        yield f"{step.name}, without a reply", written
        yield f"{step.name} is written", after_write(written, index, step)
        return
    listed = [
        one
        for one in world.nodes
        if record
        and one.id in record.listed
        and one.cluster == record.cluster
        and one != node
        and reaches(node, one)
    ]
    answers = tuple(Sighting(one.generation, None if one.boot else lag_of(one)) for one in listed)
    quorum = tuple(
        sorted(one.id for one in quorums.get(node.id, ()) if one.copy and not one.is_stale)
    )
    step, new = ask(record, world.mark, world.is_used, node, answers, quorum)
    if step is NextStep.DISCARD:
        is_old = (
            node.boot == "restore"
            or node.is_stale
            or (record and record.generation != node.generation)
        )
        assert is_old or world.mark != (node.cluster, node.generation.number), (
            "a current database is deleted"
        )
        yield step.name, world.with_node(index, copy="", boot="", runs_etcd=True, is_stale=False)
        return
    if node.boot and step not in (NextStep.FOUND, NextStep.JOIN, NextStep.WAIT):
        assert not (node.copy and node.boot == "restore"), "an old database is believed"
        yield (
            "believes its disk",
            world.with_node(index, boot="", runs_etcd=step is not NextStep.STAND_BY),
        )
        return
    if step in (NextStep.STAY, NextStep.CLAIM) and quorum and node.copy != MEMBER:
        return  # only members look
    if node.cluster and step in (NextStep.FOUND, NextStep.JOIN, NextStep.WAIT):
        assert record or world.mark != (node.cluster, node.generation.number), (
            "it has left its cluster"
        )
        yield "loses the store", world.with_node(index, **Node(node.id, node.trouble)._asdict())
    elif step is NextStep.JOIN:
        if contact := next((one for one in listed if one.id in quorums), None):
            yield (
                "JOIN",
                world.with_node(index, cluster=contact.cluster, generation=contact.generation),
            )
    elif step is NextStep.FOLLOW:
        following = world.with_node(index, generation=record.generation, copy="", runs_etcd=True)
        yield "FOLLOW", following.with_node(index, members=record.listed)
    elif step is NextStep.TAKE_OVER and record.generation == new.generation:
        yield "goes on with its takeover", go_on(world, index)
    elif step in (NextStep.FOUND, NextStep.TAKE_OVER, NextStep.DISSOLVE):
        assert step is not NextStep.DISSOLVE or not listed_copies(world), (
            "dissolved beside a current copy"
        )
        yield f"decides to {step.name}", world.with_node(index, writing=(step, new))
    elif step is not NextStep.WAIT:
        world = world.with_node(index, runs_etcd=step is not NextStep.STAND_BY)
        yield step.name, world if new is None else world.with_record(new)


def listed_copies(world):
    """Returns the untroubled nodes that could take over."""
    record = world.record
    listed = (one for one in world.nodes if record and one.id in record.listed and not one.trouble)
    return [
        one
        for one in listed
        if one.copy and not one.boot and one.cluster == record.cluster and one.unled >= OLDEST
    ]


def after_write(world, index, step):
    node, record = world.nodes[index], world.record
    if step is NextStep.TAKE_OVER:
        return go_on(world, index)
    if step is NextStep.DISSOLVE:
        return world
    founder = Node(node.id, node.trouble, record.cluster, record.generation, MEMBER, (node.id,))
    world = world._replace(etcds=world.etcds | {Etcd(*record[:2], (node.id,))})
    return world.with_node(index, **founder._asdict())


def go_on(world, index):
    """Takes one step of a takeover: the recovery of etcd, the record as ready, and the gate."""
    node, record = world.nodes[index], world.record
    generation = record.generation
    if node.generation.number != generation.number:
        if node.is_stale and world.mark is None:  # it compares its copy with the objects
            return world.with_node(index, generation=generation, copy="", is_stale=False)
        assert not node.is_stale, "an outdated copy has taken over"
        return world.with_node(
            index, generation=generation, copy=MEMBER, members=(node.id,), runs_etcd=False
        )
    if not generation.is_ready:
        ready = Generation(generation.number, generation.by)
        return world.with_record(Record(record.cluster, ready, (node.id,)))
    world = world._replace(etcds=world.etcds | {Etcd(*record[:2], (node.id,))})
    return world.with_node(index, generation=generation, runs_etcd=True)


def repair(world, etcd, nodes):
    """Lets the nodes of a working etcd replace its silent members, and copy its database."""
    live = [one.id for one in nodes]
    ranked = sorted(
        {*live, *etcd.members}, key=lambda one: (one not in live, one not in etcd.members, one)
    )
    members = tuple(sorted(ranked[:3]))
    for index, one in enumerate(world.nodes):
        if one.id in live:
            copy = MEMBER if one.id in members else SPARE
            world = world.with_node(
                index, copy=copy, members=members, is_stale=False, boot="", unled=0, gone=0
            )
    return world.with_etcd(etcd, etcd._replace(members=members))


def work(world):
    """Yields each step that a running node or an elected node can take, and that changes something."""
    quorums, found = served(world), []
    for index, node in enumerate(world.nodes):
        if has_store(node):
            found += ((f"{node.id}: {text}", new) for text, new in steps_of(world, index, quorums))
    for etcd in sorted(world.etcds, key=repr) if len(world.etcds) > 1 else world.etcds:
        if nodes := with_quorum(world, etcd):
            found.append(("members change", repair(world, etcd, nodes)))
            is_owner = world.record and world.record[:2] == etcd[:2]
            if is_owner and etcd.valid < VALID and has_store(nodes[0]):
                renewed = world.with_record(world.record._replace(renewed=0, led=0))
                if not etcd.valid:  # a term begins
                    mark = etcd.cluster, etcd.generation.number
                    renewed = renewed._replace(mark=mark, is_used=True)
                found.append(
                    ("elected node renews", renewed.with_etcd(etcd, etcd._replace(valid=VALID)))
                )
    return [(text, tidy(new)) for text, new in found if new != world]


def tidy(world):
    used = {one[2:4] for one in world.nodes}
    etcds = frozenset(etcd for etcd in world.etcds if etcd[:2] in used)
    return world._replace(
        etcds=etcds, refusing=world.refusing & {each for one in world.nodes for each in one.members}
    )


def tick(world):
    quorums, record = served(world), world.record
    uploaders = {
        one.id
        for etcd in world.etcds
        if etcd.valid
        for one in with_quorum(world, etcd)
        if has_store(one)
    }
    nodes = []
    for node in world.nodes:
        if has_store(node) and node.id not in quorums:
            node = node._replace(
                unrenewed=min(OLDEST, node.unrenewed + 1),
                unled=min(OLDEST + 1, node.unled + 1) if node.cluster else 0,
                gone=int(are_members_gone(world, node)),
            )
        is_stale = node.is_stale or bool(uploaders and node.id not in uploaders)
        nodes.append(node._replace(is_stale=is_stale and bool(node.copy)))
    # a term ends with the quorum
    etcds = {
        etcd._replace(valid=max(0, etcd.valid - 1) if with_quorum(world, etcd) else 0)
        for etcd in world.etcds
    }
    if record is not None:
        record = record._replace(
            renewed=min(OLDEST, record.renewed + 1), led=min(OLDEST, record.led + 1)
        )
    return world._replace(record=record, nodes=tuple(nodes), etcds=frozenset(etcds))


def hit(world, fault, indices):
    if fault in DELETIONS:
        world = world.with_record(None)._replace(mark=world.mark if fault == DELETIONS[0] else None)
    for index in indices:
        node = world.nodes[index]
        if fault in BOOTS:
            disk = world.images[index] if fault == "restore" else node
            copy = disk.copy if disk.copy == MEMBER else ""
            boot = (node.boot or fault) if fault == "reboot" else fault
            booted = Node(disk.id, "crash", *disk[2:4], copy, disk.members, not copy, disk.is_stale)
            world = world.with_node(index, **booted._replace(boot=disk.cluster and boot)._asdict())
        elif fault.startswith("replace"):
            world = world._replace(
                refusing=world.refusing | {node.id} if fault == "replace" else world.refusing
            )
            world = world.with_node(index, **Node(node.id + "'")._asdict())
        elif fault == "crash":
            copy = node.copy if node.copy == MEMBER else ""
            world = world.with_node(
                index, trouble=fault, copy=copy, unrenewed=0, unled=0, gone=0, writing=None
            )
        else:
            world = world.with_node(index, trouble=fault)
    return tidy(world._replace(faults=world.faults - 1))


def mend(world, trouble):
    nodes = [one._replace(trouble="") if one.trouble == trouble else one for one in world.nodes]
    if trouble == "crash":  # their ports answer again
        nodes = [one._replace(gone=0) for one in nodes]
    return world._replace(nodes=tuple(nodes))


def successors(world):
    found = work(world) or [("a tick", tick(world))]
    for trouble in sorted({one.trouble for one in world.nodes} - {""}):
        found.append((f"the {trouble} ends", mend(world, trouble)))
    healthy = [index for index, one in enumerate(world.nodes) if not one.trouble]
    for count in range(1, len(healthy) + 1) if world.faults else ():
        for fault, indices in itertools.product(
            FAULTS + BOOTS[: 1 + bool(world.images)], itertools.combinations(healthy, count)
        ):
            found.append((f"{fault}: {indices}", hit(world, fault, indices)))
    if world.faults and world.record is not None:
        # Without the folder, nothing tells a returning node that its generation is over.
        is_current = all(one[2:4] == world.record[:2] for one in world.nodes if one.cluster)
        found += ((fault, hit(world, fault, ())) for fault in DELETIONS[: 1 + is_current])
    return found


def check(world):
    writers = {etcd[:2] for etcd in world.etcds if etcd.valid and with_quorum(world, etcd)}
    for cluster, generation in writers:
        # an old node may have written a deleted record again
        is_owner = world.record is None or (
            world.record.cluster == cluster
            and (
                world.record.generation == generation
                or generation.outdates(world.record.generation)
            )
        )
        assert is_owner and len(writers) == 1, "an etcd that has lost the store can change it"


def is_whole(world):
    return any(
        etcd.valid and len(with_quorum(world, etcd)) == len(world.nodes) for etcd in world.etcds
    )


@functools.cache
def ticks_to_heal(world):
    """Returns how long the nodes need without further trouble."""
    for ticks in range(HEALING_TICKS):
        while steps := work(world):
            world = next(new for text, new in steps if "without a reply" not in text)
        if is_whole(world):
            return ticks
        world = tick(world)
    raise AssertionError("the nodes do not become one filesystem")


def fresh(faults=0):
    return World(None, tuple(Node(name) for name in "abcd"), faults=faults)


def running(faults):
    world = fresh(faults)
    while steps := work(world):
        world = next(new for text, new in steps if "without a reply" not in text)
    return world._replace(images=world.nodes)


def checked_successors(world):
    check(world)
    following = successors(world)
    if following[0][0] == "a tick" and not any(one.trouble for one in world.nodes):
        ticks_to_heal(world._replace(faults=0))
    return following


def walk(start, rng, length=80):
    """Follows one order, for more faults than `explore` can afford. Returns its steps. Raises AssertionError."""
    world, trace = start, []
    for _ in range(length):
        try:
            following = checked_successors(world)
        except AssertionError as error:
            raise AssertionError("\n".join([str(error), *trace, str(world)])) from None
        faults = [one for one in following if one[1].faults < world.faults]
        ends = [one for one in following if one[0].endswith(" ends")]
        others = following[: len(following) - len(faults) - len(ends)]
        text, world = rng.choice(rng.choices([faults, ends, others], [1, 1, 14])[0] or others)
        trace.append(text)
    return trace


def explore(start):
    """Returns all states after *start*. Raises AssertionError with a trace."""
    reached, waiting = {start: None}, deque([start])
    while waiting:
        world = waiting.popleft()
        try:
            following = checked_successors(world)
        except AssertionError as error:
            trace, last = [], world
            while reached[world] is not None:
                text, world = reached[world]
                trace.append(text)
            raise AssertionError("\n".join([str(error), *reversed(trace), str(last)])) from None
        for text, new in following:
            # lost replies can repeat for ever
            if new not in reached and (new.record is None or new.record.generation.number <= 4):
                reached[new] = text, world
                waiting.append(new)
    return reached


if __name__ == "__main__":
    print(len(explore(running(int(sys.argv[1])))), "states")
