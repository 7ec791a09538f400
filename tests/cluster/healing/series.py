"""The rounds of one seed. It prints a line for each fault and each healing; series.log has all events."""

import dataclasses
import logging
import os
import sys
import time
from pathlib import Path
from typing import NoReturn

from fs.safety_times import RENEW_S
from tests.cluster.healing import oracle
from tests.cluster.healing.bucket import Generation
from tests.cluster.healing.faults import Fault, inflict
from tests.cluster.healing.site import Site

log = logging.getLogger(__name__)


def run_series(seed: int, rounds: range, logs: Path) -> NoReturn:
    """Exits without waiting for any process: the kernel ends them all with this one."""
    _start_logging(logs)
    site, status = None, 1
    try:
        site = Site(seed, logs)
        _play(site, seed, rounds)
        status = 0
    except Exception, KeyboardInterrupt:
        log.exception("seed %d has failed", seed)
        if site is not None:
            site.keep_evidence()
    finally:
        os._exit(status)


def _play(site: Site, seed: int, rounds: range) -> None:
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


def _await_healing(site: Site, before: Generation | None) -> Generation:
    began_s = time.monotonic()
    oracle.await_mounts(site)
    mounted_s = time.monotonic() - began_s
    oracle.await_one_filesystem(site)
    joined_s = time.monotonic() - began_s
    site.promises.heal()
    resumed = oracle.await_training(site)
    oracle.check_bucket(site)
    oracle.check_logs(site)
    now = site.bucket.generation()
    log.info(
        "    generation %d, %s id; mounts after %.0f s, one filesystem after %.0f s; "
        "resumed from step %d, durable again after %.0f s",
        *(now.number, "same" if before and before.cluster_id == now.cluster_id else "new"),
        *(mounted_s, joined_s, resumed, time.monotonic() - began_s),
    )
    return now


def _start_logging(logs: Path) -> None:
    console, file = logging.StreamHandler(sys.stdout), logging.FileHandler(logs / "series.log")
    console.setLevel(logging.INFO)
    own = logging.getLogger(__package__)
    own.setLevel(logging.DEBUG)
    own.propagate = False
    for handler in (console, file):
        handler.setFormatter(logging.Formatter("%(asctime)s.%(msecs)03d %(message)s", "%H:%M:%S"))
        own.addHandler(handler)
