"""Counts the programs that lose synced bytes on the virtual clock: python -m tests.cluster.ordinary 0 1000

The seed chooses each circumstance that no option gives.
"""

import argparse
import gc
import os
import sys
import time
from collections import Counter

from tests.cluster.ordinary.limits import faults_among
from tests.cluster.ordinary.oracle import Violation
from tests.cluster.ordinary.programs import Program
from tests.cluster.ordinary.simulated import Circumstances, simulate


def main():
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("first", type=int, help="the first seed")
    parser.add_argument("end", type=int, nargs="?", help="without it, trace the first seed")
    parser.add_argument("--only", type=int, nargs="+", help="keep the outputs with these numbers")
    parser.add_argument("--lose", choices=("all", "one"))
    parser.add_argument("--end", dest="ending", choices=("power", "stop"), help="of those nodes")
    parser.add_argument("--nodes", type=int, choices=(1, 3))
    parser.add_argument("--mount", choices=("job", "service"), help="of `ckptfs run` or `mount`")
    parser.add_argument("--store", choices=("directory", "s3"))
    parser.add_argument("--lane", choices=("plain", "passthrough"))
    parser.add_argument("--upload-s", type=float, help="for all bytes of the program")
    parser.add_argument("--delay-s", type=float, help="on each way to the store")
    parser.add_argument("--spare-switches", action="store_true", help="judge between switches")
    options = parser.parse_args()
    if os.environ.get("PYTHONHASHSEED") != "0":
        os.execve(sys.executable, sys.orig_argv, os.environ | {"PYTHONHASHSEED": "0"})
    gc.freeze()
    gc.set_threshold(50_000)
    given = {key: one for key in Circumstances._fields if (one := vars(options)[key]) is not None}
    seeds, is_traced = range(options.first, options.end or options.first + 1), options.end is None
    failed, counts = 0, Counter()
    for seed in seeds:
        program, site = Program(seed, only=options.only), Circumstances.of(seed, **given)
        if is_traced:
            print(site, *program.outputs, f"calls of an earlier job: {program.earlier}", sep="\n")
        try:
            violations = simulate(program, site, is_traced=is_traced)
        except Exception as error:
            if is_traced:
                raise
            violations = {"program": Violation("error", repr(error)[-300:])}
        failed += bool(faults_among(violations))
        counts.update(f"{one.rule} in {place}" for place, one in violations.items())
        for wrong in dict.fromkeys(violations.values()):
            places = " and ".join(place for place, one in violations.items() if one == wrong)
            print(
                seed,
                *site[:5],
                site.ending,
                f"| {wrong.rule} in {places}: {wrong.text}",
                flush=True,
            )
    print(f"{failed} of {len(seeds)} failed, in {time.process_time():.0f} CPU s: {dict(counts)}")
    return bool(failed)


if __name__ == "__main__":
    sys.exit(main())
