"""Runs one series as root: `python -m tests.cluster.consistency SEED ROUNDS`."""

import functools
import sys

from tests.cluster.consistency import delays, series
from tests.cluster.consistency.site import ClientSite
from tests.cluster.healing import running
from tests.cluster.healing.launching import launch, parser_of

parser = parser_of(__package__, __doc__)
parser.add_argument("--keep-going", action="store_true", help="count all violations")
parser.add_argument("--delays", action="store_true", help="only measure, with scripted faults")
options = parser.parse_args()
if not options.inside:
    sys.exit(launch(__package__, sys.argv[1:], options))

rounds = range(options.first, options.rounds + 1)
play = functools.partial(
    series.play, seed=options.seed, rounds=rounds, keeps_going=options.keep_going
)
if options.delays:
    play = functools.partial(delays.measure, rounds=rounds)
running.run(ClientSite, options.seed, options.inside, play)
