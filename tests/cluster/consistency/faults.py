"""Draws the fault of a round from the seed, and inflicts it. Each lasts longer than a lease."""

import contextlib
import math
import random
import time
from dataclasses import dataclass

from fs.safety_times import HEALING_S, LEASE_S, VALID_S
from tests.cluster.consistency import etcd
from tests.cluster.consistency.etcd import FOLLOWER, LEADER, NO_MEMBER
from tests.cluster.consistency.history import Outage
from tests.cluster.consistency.site import ClientSite, node_of
from tests.cluster.healing import network
from tests.cluster.healing.machines import PLACES

ONE = (LEADER,), (FOLLOWER,), (NO_MEMBER,)
MINORITY = *ONE, *ONE, (LEADER, NO_MEMBER), (FOLLOWER, NO_MEMBER)
QUORUM = (LEADER, FOLLOWER), (FOLLOWER, FOLLOWER)
ALL = ((LEADER, FOLLOWER, FOLLOWER, NO_MEMBER, NO_MEMBER),)
# How often in 100 rounds, what happens, and the choices of its victims by their roles in etcd.
FAULTS = (
    (24, "cut", MINORITY),
    (6, "mute", ONE),  # the victim receives packets, and its own are lost
    (8, "block incoming", ONE),
    (8, "block outgoing", ONE),
    (6, "cut one link", ((LEADER, FOLLOWER), (LEADER, NO_MEMBER), (FOLLOWER, NO_MEMBER))),
    (16, "pause", MINORITY),
    (10, "replace", ONE),
    (12, "stall", ((LEADER,), (LEADER,), (FOLLOWER,))),
    (3, "replace", QUORUM),
    (2, "pause", QUORUM),
    (2, "cut", QUORUM),
    (1, "replace", ALL),
    (
        2,
        "supersede",
        ALL,
    ),  # the first victim is replaced, and the others pause until it has mounted
)


@dataclass(frozen=True)
class Fault:
    """*together*: the victims of a cut reach each other. *restarts_job*: the job is killed in the middle."""

    kind: str
    roles: tuple[str, ...]
    for_s: float
    together: bool = False
    from_store: bool = False
    keeps_identity: bool = False
    restarts_job: bool = False
    order: tuple[int, ...] = tuple(PLACES)  # of the places with one role, the first is the victim

    @classmethod
    def draw(cls, seed: int, number: int) -> Fault:
        rng = random.Random(f"consistency {seed} {number}")
        ((_, kind, choices),) = rng.choices(FAULTS, [weight for weight, *_ in FAULTS])
        for_s = rng.uniform(1.3, 3) * LEASE_S  # the locks of a victim end after two leases
        if kind == "replace":
            for_s = rng.uniform(0, LEASE_S)
        elif choices is QUORUM and rng.random() < 0.5:
            for_s = rng.uniform(VALID_S, HEALING_S)
        flags = [rng.random() < 0.5 for _ in range(4)]
        order = tuple(rng.sample(PLACES, len(PLACES)))
        return cls(kind, rng.choice(choices), for_s, *flags, order)

    def victims(self, roles: list[str]) -> list[int]:
        places: list[int] = []
        for role in self.roles:
            places.append(next(p for p in self.order if roles[p] == role and p not in places))
        return places

    def __str__(self) -> str:
        text = f"{self.kind}: {', '.join(self.roles)}; {self.for_s:.1f} s"
        if self.kind == "cut":
            text += ", together" * (self.together and len(self.roles) > 1)
            text += ", also from the store" * self.from_store
        text += ", same name and address" * (self.kind == "replace" and self.keeps_identity)
        return text + ", the job restarts" * self.restarts_job


def inflict(site: ClientSite, fault: Fault, places: list[int]) -> Outage:
    """Returns when the fault has ended. The outage is still open then."""
    machines = site.machines
    absent = list(places)
    if fault.kind == "stall":
        absent = []  # each node reaches the other members
    elif fault.kind == "cut" and fault.roles in QUORUM and fault.together:
        absent = list(PLACES)  # the victims have the quorum, until the others heal without them
    nodes = frozenset(node_of(machines[place]) for place in absent)
    began_s = time.monotonic()
    with contextlib.ExitStack() as repairs:
        _begin(site, fault, places, repairs)
        outage = Outage(nodes, began_s, time.monotonic(), math.inf)
        end_s = time.monotonic() + fault.for_s
        if fault.restarts_job:
            site.sleep(fault.for_s * 0.6)
            site.kill_job()
        site.sleep(end_s - time.monotonic())
    return outage


def _begin(
    site: ClientSite, fault: Fault, places: list[int], repairs: contextlib.ExitStack
) -> None:
    machines = site.machines
    first, *others = (machines[place] for place in places)
    repairs.callback(machines.connect)
    match fault.kind:
        case "cut":
            machines.cut(places, together=fault.together, from_store=fault.from_store)
        case "mute":
            network.drop(first.pid, [one.identity.address for one in machines if one is not first])
        case "block incoming" | "block outgoing":
            network.drop_connections(first.pid, incoming=fault.kind == "block incoming")
        case "cut one link":
            network.drop(first.pid, [others[0].identity.address])
            network.drop(others[0].pid, [first.identity.address])
        case "pause":
            for machine in (first, *others):
                machine.pause()
                repairs.callback(machine.resume)
        case "stall":
            repairs.enter_context(etcd.stalled_disk(first, site.logs / "strace.log"))
        case "replace":
            machines.power_off(places)
            same = fault.keeps_identity
            for place in places:
                repairs.callback(machines.replace, place, keeps_name=same, keeps_address=same)
        case "supersede":
            for machine in others:
                machine.pause()
                repairs.callback(machine.resume)
            machines.power_off(places[:1])
            machines.replace(places[0], keeps_name=False, keeps_address=False)
            site.wait(machines[places[0]].has_mount, "a new cluster")
