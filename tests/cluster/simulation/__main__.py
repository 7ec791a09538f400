"""Runs the matrix of layouts, speeds, paces and faults: python -m tests.cluster.simulation"""

import argparse
import re
import sys
from collections import Counter

from tests.cluster.simulation.jobs import LAYOUTS
from tests.cluster.simulation.limits import limit_of
from tests.cluster.simulation.matrix import all_cases, parse_case
from tests.cluster.simulation.trial import OUTCOMES, SPEEDS, run_trial


def main():
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--seeds", type=int, default=1, help="trials of each combination")
    parser.add_argument("--match", default="", help="a regex for layout/speed/pace/fault/seed")
    parser.add_argument("--start", type=int, help="skip this many cases; their order is shuffled")
    parser.add_argument("--count", type=int, help="run only this many cases")
    parser.add_argument("--trace", type=parse_case, help="print the events of one case")
    options = parser.parse_args()
    if options.trace:
        return bool(run_trial(options.trace, is_traced=True).wrong)
    cases = [
        case for case in all_cases(range(options.seeds)) if re.search(options.match, str(case))
    ]
    cases = cases[options.start :][: options.count]
    wrong, known, unprotected, peaks = Counter(), Counter(), Counter(), Counter()
    for case in cases:
        result = run_trial(case)
        limit = limit_of(case, result)
        (known if limit else wrong).update(result.wrong)
        unprotected.update(result.unprotected)
        peaks[case.layout, case.speed] = max(peaks[case.layout, case.speed], result.peak)
        if result.wrong:
            print(f"{case}: {', '.join(sorted(result.wrong))} ({limit or 'a defect'})", flush=True)
    print_row("peak RAM in checkpoints", SPEEDS)
    for layout in LAYOUTS:
        row = (peaks[layout, speed] for speed in SPEEDS)
        print_row(layout, (f"{peak:.1f}" if peak else "-" for peak in row))
    print_row(f"{len(cases)} trials", ("wrong", "known limit", "unprotected"))
    for outcome in OUTCOMES:
        print_row(outcome, (wrong[outcome], known[outcome], unprotected[outcome]))
    return bool(wrong)


def print_row(title, cells):
    print(f"{title:30}", *(f"{cell:>15}" for cell in cells))


if __name__ == "__main__":
    sys.exit(main())
