"""The rounds of one seed. It prints a line for each fault and each healing."""

import dataclasses
import logging
import time

from fs.safety_times import RENEW_S
from tests.cluster.healing import oracle
from tests.cluster.healing.bucket import Generation
from tests.cluster.healing.faults import Fault, inflict
from tests.cluster.healing.training_site import TrainingSite

log = logging.getLogger(__name__)


def play(site: TrainingSite, seed: int, rounds: range) -> None:
    log.info("five machines start at once")
    generation, is_whole = _await_healing(site, None), True
    for number in rounds:
        fault = Fault.draw(seed, number)
        if not is_whole:
            fault = dataclasses.replace(fault, moment="")
        elif not fault.moment:
            site.sleep(fault.delay_s)
        log.info("round %d: %s", number, fault)
        away_s = inflict(site, fault)
        oracle.check_bucket(site)
        if fault.next_after_s is not None and number != rounds[-1]:
            log.info("    the next fault comes in %.1f s", fault.next_after_s)
            site.sleep(fault.next_after_s)
            is_whole = False
            continue
        before, generation = generation, _await_healing(site, generation)
        if is_whole and fault.kind == "pause" and away_s <= RENEW_S:
            assert generation == before, f"a pause of {away_s:.1f} s has ended {before}"
        is_whole = True


def _await_healing(site: TrainingSite, before: Generation | None) -> Generation:
    began_s = time.monotonic()
    oracle.await_mounts(site)
    mounted_s = time.monotonic() - began_s
    oracle.await_one_filesystem(site)
    joined_s = time.monotonic() - began_s
    site.promises.heal()
    resumed = oracle.await_training(site)
    oracle.check_bucket(site)
    site.check_logs()
    site.wait(site.bucket.owner, "the owner record")
    now = site.bucket.generation()
    log.info(
        "    generation %d, %s id; mounts after %.0f s, one filesystem after %.0f s; "
        "resumed from step %d, durable again after %.0f s",
        *(now.number, "same" if before and before.cluster_id == now.cluster_id else "new"),
        *(mounted_s, joined_s, resumed, time.monotonic() - began_s),
    )
    return now
