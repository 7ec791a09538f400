"""Runs one series as root: `python -m tests.cluster.healing SEED ROUNDS [--defaults]`."""

import argparse
import sys
from pathlib import Path

parser = argparse.ArgumentParser(prog="python -m tests.cluster.healing", description=__doc__)
parser.add_argument("seed", type=int)
parser.add_argument("rounds", type=int)
parser.add_argument("--defaults", action="store_true", help="do not shorten the timeouts")
parser.add_argument("--first", type=int, default=1, metavar="ROUND", help="skip earlier rounds")
parser.add_argument("--inside", type=Path, help=argparse.SUPPRESS)
options = parser.parse_args()

if options.inside:
    from tests.cluster.healing.series import run_series

    sys.exit(run_series(options.seed, range(options.first, options.rounds + 1), options.inside))
else:
    from tests.cluster.healing.launching import launch

    sys.exit(launch(options.seed, options.rounds, defaults=options.defaults, first=options.first))
