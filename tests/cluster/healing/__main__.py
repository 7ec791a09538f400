"""Runs one series as root: `python -m tests.cluster.healing SEED ROUNDS [--defaults]`."""

import sys

from tests.cluster.healing.launching import launch, parser_of

options = parser_of(__package__, __doc__).parse_args()
if not options.inside:
    sys.exit(launch(__package__, sys.argv[1:], options))

from tests.cluster.healing import running, series  # noqa: E402  (torch is slow to import)
from tests.cluster.healing.training_site import TrainingSite  # noqa: E402

rounds = range(options.first, options.rounds + 1)
running.run(
    TrainingSite, options.seed, options.inside, lambda site: series.play(site, options.seed, rounds)
)
