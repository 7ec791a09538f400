"""The measurements. Each story yields the samples of its cases, for which the systems take turns."""

import time
from collections.abc import Iterator
from typing import NamedTuple

from tests.benchmarks.like_amazon import job, traffic
from tests.benchmarks.like_amazon.cases import (
    CONNECTOR,
    OURS,
    SYSTEMS,
    TORCH,
    Case,
    Model,
    Place,
)
from tests.benchmarks.like_amazon.site import CKPTFS, AmazonSite
from tests.benchmarks.race.job import touch_memory
from tests.support.waiting import wait_until

STEP = "step_100"
STALLED_SHARE = (
    0.9  # of a save is uploaded before the stall, so a client knows the usual time of a part
)


class Plan(NamedTuple):
    """*slowdown*: of the bucket during loads, so that the bucket limits them, and not a few cores."""

    rounds: int
    slowdown: float
    initialisation_s: float


class Sample(NamedTuple):
    """*returned_s*: when the call of the job returned. *ended_s*: the same, or when the save was durable."""

    case: str
    system: str
    began_s: float
    returned_s: float
    ended_s: float
    log: list[traffic.Served]


def cold_loads(site: AmazonSite, cases: dict[str, Case], plan: Plan) -> Iterator[Sample]:
    """In each round, a new node loads each checkpoint once."""
    # A new cluster prefetches the run that saved last. So that is another one, large enough to count as weights.
    models = {name: case.model.whole() for name, case in cases.items()}
    _store(site, models | {"other": Model(TORCH, layers=1, width=64)})
    for number in range(plan.rounds):
        site.bucket.restore()
        site.bucket.set_slowdown(0)
        with site.cluster(OURS) as (node,):
            site.wait_until_quiet()
            site.bucket.set_slowdown(plan.slowdown)
            for name, case in cases.items():
                places = {
                    OURS: Place(f"{node.path}/{name}/{STEP}"),
                    CONNECTOR: site.place_of_connector(f"{OURS}/{name}/{STEP}"),
                }
                for system in _turns(number):
                    sample = _load(site, name, case.model, system, [places[system]])
                    is_cold = traffic.fetched_bytes(sample.log) >= case.model.size_bytes()
                    assert is_cold, f"{system} had a part of {name} before the load"
                    yield sample
                node.run(*CKPTFS, "evict", "-r", places[OURS].path)


def resumes(site: AmazonSite, cases: dict[str, Case], plan: Plan) -> Iterator[Sample]:
    """Each rank has a new node. The job initialises once all have mounted, and then loads."""
    for name, case in cases.items():
        _store(site, {name: case.model})
        for number in range(plan.rounds):
            for system in _turns(number):
                site.bucket.restore()
                site.bucket.set_slowdown(min(1, plan.slowdown))  # mounting is not measured
                count = case.model.ranks if system == OURS else 0
                with site.cluster(OURS, count) as nodes:
                    site.bucket.set_slowdown(plan.slowdown)
                    if nodes:
                        places = [Place(f"{node.path}/{name}/{STEP}") for node in nodes]
                        time.sleep(plan.initialisation_s)
                    else:  # the connector cannot use that time
                        places = [site.place_of_connector(f"{OURS}/{name}/{STEP}")]
                    yield _load(site, name, case.model, system, places)


def saves(site: AmazonSite, cases: dict[str, Case], plan: Plan) -> Iterator[Sample]:
    """One node saves in each round, with TLS and in real time. A first round warms up, and leaves files to replace."""
    site.bucket.erase()
    site.bucket.set_slowdown(0)
    with site.cluster(OURS, has_tls=True) as (node,):
        for number in range(plan.rounds + 1):
            site.bucket.set_slowdown(1 if number else 0)
            for name, case in cases.items():
                directory = f"{name}/{case.directory.format(100 * (number + 1))}"
                final = directory.removesuffix(".tmp")  # the connector cannot rename a directory
                places = {
                    OURS: Place(f"{node.path}/{directory}"),
                    CONNECTOR: site.place_of_connector(f"{CONNECTOR}/{final}", has_tls=True),
                }
                if not number:
                    job.save(case.model, [places[CONNECTOR]])
                    job.save(case.model, [places[OURS]])
                    node.run(*CKPTFS, "wait", node.path)
                    continue
                for system in _turns(number):
                    yield _save(site, name, case.model, system, places[system], final, number)
                if number == plan.rounds:
                    job.load(case.model, [site.place_of_connector(f"{OURS}/{final}")], number)


def _turns(number: int) -> tuple[str, ...]:
    return SYSTEMS[::-1] if number % 2 else SYSTEMS


def _store(site: AmazonSite, models: dict[str, Model]) -> None:
    """Makes the bucket remember a checkpoint of each model, from a cluster that has shut down."""
    site.bucket.erase()
    site.bucket.set_slowdown(0)
    with site.cluster(OURS) as (node,):
        for name, model in models.items():
            job.save(model, [Place(f"{node.path}/{name}/{STEP}")])
        node.run(*CKPTFS, "wait", node.path)
        node.run(*CKPTFS, "umount", node.path)
    site.bucket.remember()


def _load(site: AmazonSite, name: str, model: Model, system: str, places: list[Place]) -> Sample:
    touch_memory(2 * model.size_bytes())
    began_s, ended_s = job.load(model, places)
    site.wait_until_quiet()
    return Sample(name, system, began_s, ended_s, ended_s, site.log_since(began_s))


def _save(
    site: AmazonSite, name: str, model: Model, system: str, place: Place, final: str, version: int
) -> Sample:
    """*final*: the directory in which the save ends up."""
    files = ".metadata", *(f"__{rank}_0.distcp" for rank in range(model.ranks))
    keys = [f"{system}/{final}/{file}" for file in files]
    site.wait_until_quiet()
    touch_memory(3 * model.size_bytes())
    if name == "stalled":
        site.bucket.stall_after(STALLED_SHARE * model.size_bytes())
    began_s, returned_s = job.save(model, [place], version)
    ended_s = wait_until(
        lambda: traffic.arrival_s(site.log_since(began_s), keys), f"{final} in the bucket", 0.1
    )
    return Sample(name, system, began_s, returned_s, ended_s, site.log_since(began_s))
