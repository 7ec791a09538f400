"""Measures how long programs on the surviving nodes wait during scripted faults. It only prints its figures."""

import logging
import os
import signal
import time
from collections.abc import Sequence

from fs.safety_times import LEASE_S
from tests.cluster.consistency.clients import PASSED_LOCK
from tests.cluster.consistency.etcd import FOLLOWER, LEADER, _etcds
from tests.cluster.consistency.faults import Fault, inflict
from tests.cluster.consistency.history import Operation
from tests.cluster.consistency.site import ClientSite
from tests.cluster.healing.machines import PLACES

STEP_S = 10.0
ANSWERS = "", "EEXIST", "EAGAIN", "ENOENT"
SIGNALS = {"kill only etcd": signal.SIGKILL, "stop only etcd": signal.SIGSTOP}
log = logging.getLogger(__name__)


def measure(site: ClientSite, rounds: range) -> None:
    site.start(places=())
    site.step_s = STEP_S
    for _ in rounds:
        for kind in (*SIGNALS, "replace", "cut"):
            _change_leader(site, Fault(kind, (LEADER,), 2 * LEASE_S))
        _replace_members(site, Fault("replace", (LEADER, FOLLOWER), LEASE_S / 2))


def _change_leader(site: ClientSite, fault: Fault) -> None:
    victims = fault.victims(site.await_roles())
    site.client_places = PLACES if fault.kind in SIGNALS else _others(victims)
    site.sleep(LEASE_S)
    began_s = time.monotonic()
    if fault.kind in SIGNALS:
        _signal_etcd(site, fault, victims[0])
    else:
        inflict(site, fault, victims)
    site.sleep(LEASE_S / 2)
    now_s, longest_s = time.monotonic(), dict[str, float]()
    for one in (operations := site.since(began_s - 1)):
        if (one.kind, one.name) != ("lock", PASSED_LOCK):  # that call waits for other clients
            took_s = round(min(one.ended_s, now_s) - one.began_s, 1)
            longest_s[one.kind] = max(longest_s.get(one.kind, 0), took_s)
    errors = [str(one) for one in operations if one.error not in (*ANSWERS, "ENODATA")]
    log.info("%s: the longest calls in seconds: %s; errors: %s", fault, longest_s, errors)
    log.info("    load of the machine: %.1f on %d cores", os.getloadavg()[0], os.cpu_count())
    site.stop()


def _signal_etcd(site: ClientSite, fault: Fault, place: int) -> None:
    (pid,) = _etcds(site.machines[place].pids())
    os.kill(int(pid), SIGNALS[fault.kind])
    site.sleep(fault.for_s)
    for pid in _etcds(site.machines[place].pids()):
        os.kill(int(pid), signal.SIGCONT)


def _replace_members(site: ClientSite, fault: Fault) -> None:
    def saves(since_s: float) -> list[Operation]:
        return [one for one in site.since(since_s) if one.kind == "pointer" and one.is_ok]

    victims = fault.victims(site.await_roles())
    site.job_places, started_s = _others(victims), time.monotonic()
    site.wait(lambda: len(saves(started_s)) >= 3, "three saves")
    site.sleep(STEP_S / 2)
    began_s = time.monotonic()
    inflict(site, fault, victims)
    first = site.wait(lambda: saves(began_s), "a save")[-1]
    site.wait(lambda: len(saves(began_s)) >= 2, "another save")
    errors = [str(one) for one in site.since(began_s) if one.error or one.kind == "resume"]
    waited_s = first.ended_s - began_s
    log.info(
        "%s: the next save ends after %.0f s; errors and restarts: %s", fault, waited_s, errors
    )
    site.stop()


def _others(victims: Sequence[int]) -> list[int]:
    return [place for place in PLACES if place not in victims]
