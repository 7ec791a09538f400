"""The cases of the simulation."""

import itertools
import random

from tests.cluster.simulation.faults import FAULTS, NEED_A_STORE
from tests.cluster.simulation.jobs import LAYOUTS, PACES
from tests.cluster.simulation.trial import SPEEDS, Case


def all_cases(seeds):
    """Returns the cases in a shuffled order that is always the same."""
    cases = itertools.starmap(Case, itertools.product(LAYOUTS, SPEEDS, PACES, FAULTS, seeds))
    cases = [case for case in cases if SPEEDS[case.speed].nth or case.fault not in NEED_A_STORE]
    random.Random(0).shuffle(cases)
    return cases


def parse_case(text):
    *names, seed = text.split("/")
    return Case(*names, int(seed))
