"""Draws the fault of a round from the seed, and inflicts it."""

import random
import time
from dataclasses import dataclass

from fs.safety_times import CLAIM_S, RENEW_S
from tests.cluster.healing.machines import PLACES
from tests.cluster.healing.training_site import TrainingSite

KINDS = "replace", "replace", "reboot", "restore", "pause", "cut"
CLOCKS_S = 0, 600, -600  # by how much a new machine is ahead
MOMENTS = "shards", "metadata", "pointer", "pruning"  # of a save: what the job is about to do


@dataclass(frozen=True)
class Victim:
    place: int
    away_s: float
    keeps_name: bool
    keeps_address: bool
    ahead_s: int
    has_older_image: bool


@dataclass(frozen=True)
class Fault:
    """*moment*: "" for any. *next_after_s*: the next fault comes so long after this one's end, whole or not.

    *deletes_record*: the owner record is deleted just before the first victim returns.
    """

    kind: str
    victims: tuple[Victim, ...]  # in the order of their return
    together: bool
    from_store: bool
    moment: str
    delay_s: float
    next_after_s: float | None
    deletes_record: bool

    @classmethod
    def draw(cls, seed: int, number: int) -> Fault:
        rng = random.Random(f"healing {seed} {number}")
        kind = rng.choice(KINDS)
        places = rng.sample(PLACES, rng.randint(1, len(PLACES)))
        longest_s = rng.choice((0.9 * RENEW_S, 0.9 * RENEW_S, CLAIM_S, 1.4 * CLAIM_S))
        shares = [rng.uniform(0.2, 1) for _ in places]
        if kind == "cut" or rng.random() < 0.5:
            shares = shares[:1] * len(places)
        victims = tuple(
            Victim(
                place,
                share * longest_s,
                rng.random() < 0.5,
                rng.random() < 0.5,
                rng.choice(CLOCKS_S),
                rng.random() < 0.5,
            )
            for share, place in sorted(zip(shares, places, strict=True))
        )
        return cls(
            kind,
            victims,
            together=rng.random() < 0.5 and len(places) < len(PLACES),
            from_store=rng.random() < 0.5,
            moment=rng.choice(MOMENTS) if rng.random() < 0.5 else "",
            delay_s=rng.uniform(0, 2),
            next_after_s=rng.random() ** 2 * CLAIM_S if rng.random() < 0.25 else None,
            deletes_record=rng.random() < 0.25,
        )

    @property
    def places(self) -> list[int]:
        return [victim.place for victim in self.victims]

    def __str__(self) -> str:
        def describe(victim: Victim) -> str:
            facts = [f"{victim.away_s:.1f} s"]
            if self.kind == "replace":
                facts.append(f"{'old' if victim.keeps_name else 'new'} name")
                facts.append(f"{'old' if victim.keeps_address else 'new'} address")
                facts.append(f"clock {victim.ahead_s:+} s")
            return f"{victim.place} ({', '.join(facts)})"

        text = f"{self.kind} {', '.join(map(describe, self.victims))}"
        if self.kind == "cut":
            text += " together" * self.together + " from the nodes"
            text += " and the store" * self.from_store
        text += ", and the record is deleted" * self.deletes_record
        return text + f", in a save before its {self.moment}" * bool(self.moment)


def inflict(site: TrainingSite, fault: Fault) -> float:
    """Returns when the last victim is back, with the seconds that it was away."""
    machines = site.machines
    if fault.kind == "restore":
        for victim in fault.victims:
            machines.take_image(victim.place, keeps_older=victim.has_older_image)
        if fault.moment:  # the cluster is whole
            step = site.promises.durable_step()
            site.wait(lambda: site.promises.durable_step() > step, "a save after the images")
        site.sleep(fault.delay_s)
    if fault.moment:
        site.job.hold(fault.moment)
        site.wait(lambda: site.job.is_held, "a save")
        site.sleep(fault.delay_s / 10)
    began_s = time.monotonic()
    if fault.kind == "cut":
        machines.cut(fault.places, together=fault.together, from_store=fault.from_store)
    elif fault.kind == "pause":
        for place in fault.places:
            machines[place].pause()
    else:
        machines.power_off(fault.places)
    site.job.hold("")
    loses_ram = fault.kind in ("replace", "reboot", "restore")
    site.promises.lose(one.place for one in fault.victims if loses_ram or one.away_s > RENEW_S)
    for victim in fault.victims:
        site.sleep(began_s + victim.away_s - time.monotonic())
        if fault.deletes_record and victim is fault.victims[0]:
            site.bucket.delete_owner()
        if fault.kind == "replace":
            machines.replace(
                victim.place,
                keeps_name=victim.keeps_name,
                keeps_address=victim.keeps_address,
                ahead_s=victim.ahead_s,
            )
        elif fault.kind == "restore":
            machines.restore(victim.place)
        elif fault.kind == "reboot":
            machines.reboot(victim.place)
        elif fault.kind == "pause":
            machines[victim.place].resume()
    if fault.kind == "cut":
        machines.connect()
    return time.monotonic() - began_s
