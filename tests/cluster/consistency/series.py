"""The rounds of one seed. Each has a fault, waits until all programs go on, and judges the history."""

import json
import logging
import math
import time
from collections import Counter
from dataclasses import replace

from tests.cluster.consistency import checker
from tests.cluster.consistency.faults import Fault, inflict
from tests.cluster.consistency.site import ClientSite, node_of
from tests.cluster.healing.machines import PLACES

# After each fault, each of these must succeed on some machine. Otherwise errors alone would pass the checker.
PROGRESS = {"locked append", "create", "read", "append", "lines", "pointer", "replicated"}
SHOWN = 3  # violations of one kind in a round
log = logging.getLogger(__name__)


def play(site: ClientSite, seed: int, rounds: range, *, keeps_going: bool) -> None:
    roles = start(site)
    counts, judged_s, began_s = Counter[str](), -math.inf, time.monotonic()
    for number in rounds:
        fault = Fault.draw(seed, number)
        log.info("round %d: %s; places %s", number, fault, fault.victims(roles))
        try:
            roles = play_round(site, fault, roles)
        finally:
            now_s = time.monotonic()
            site.sleep(0.1)  # for the records of the calls that have just ended
            counts += judge(site, judged_s)
            judged_s = now_s
        if not keeps_going:
            assert not counts, f"round {number} has violated a guarantee"
            site.check_logs()
    operations = site.history.operations.values()
    log.info("%d rounds in %.0f s", len(rounds), time.monotonic() - began_s)
    log.info("successes: %s", dict(Counter(one.kind for one in operations if one.is_ok)))
    log.info("errors: %s", dict(Counter(f"{o.kind} {o.error}" for o in operations if o.error)))
    assert not counts, f"violations: {dict(counts)}"


def start(site: ClientSite) -> list[str]:
    """Returns the roles in etcd, when the job's first save is durable."""
    log.info("five machines start at once")
    site.start()
    site.wait(lambda: any(one.is_ok for one in site.history.of("durable")), "a durable save")
    return site.await_roles()


def play_round(site: ClientSite, fault: Fault, roles: list[str]) -> list[str]:
    """Returns the roles in etcd afterwards."""
    site.look_at_bucket()
    before = site.bucket.generation()
    outage = inflict(site, fault, fault.victims(roles))
    repaired_s = time.monotonic()
    try:
        site.look_at_bucket()
        _await_progress(site, repaired_s)
        progress_s = time.monotonic() - repaired_s
        roles = site.await_roles()
    finally:
        after = site.bucket.generation()
        is_new = after.cluster_id != before.cluster_id
        outage = replace(outage, ended_s=time.monotonic(), is_new_cluster=is_new)
        if after != before:
            is_seen = site.replaced_s > outage.began_s
            outage = replace(outage, replaced_s=site.replaced_s if is_seen else outage.ended_s)
        site.history.outages.append(outage)
        log.debug("outage: %s", json.dumps(vars(outage), default=sorted))
    result = "a new cluster" if is_new else "a new generation" if after != before else "all"
    log.info("    %s goes on after %.1f s", result, progress_s)
    return roles


def judge(site: ClientSite, since_s: float) -> Counter[str]:
    counts = Counter[str]()
    for violation in checker.violations(site.history, len(PLACES), since_s):
        counts[violation.kind] += 1
        level = logging.ERROR if counts[violation.kind] <= SHOWN else logging.DEBUG
        log.log(level, "    %s: %s", *violation)
    return counts


def _await_progress(site: ClientSite, since_s: float) -> None:
    """Waits until each machine has written a shard, and each kind of operation has succeeded."""
    missing = PROGRESS | {node_of(site.machines[place]) for place in site.job_places}

    def has_all() -> bool:
        for one in site.since(since_s):
            if one.is_ok:
                missing.discard(one.node if one.kind == "shard" else one.kind)
        return not missing

    try:
        site.wait(has_all, "progress of all programs")
    except AssertionError as error:
        error.add_note(f"without a success: {sorted(missing)}")
        raise
