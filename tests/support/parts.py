"""Divides the suite by files: the long tier into named parts, and any tier into shards.

`python -m tests.support.parts PART` prints the files of a part.
"""

import argparse
import re
import sys
import zlib
from fnmatch import fnmatchcase
from pathlib import Path
from typing import NamedTuple

ROOT = Path(__file__).resolve().parents[2]
# Patterns for paths below tests/. A file belongs to the first part that matches it.
# Split a part that takes more than 20 minutes on two cores. In most, a file's tests run one after another.
LONG_PARTS = {
    "soak": "cluster/test_soak.py",
    "healing-1": "cluster/healing/test_short_times_1.py",
    "healing-2": "cluster/healing/test_short_times_2.py",
    "healing-3": "cluster/healing/test_short_times_3.py",
    "healing-4": "cluster/healing/test_short_times_4.py",
    "healing-5": "cluster/healing/test_short_times_5.py",
    "healing-defaults-1": "cluster/healing/test_default_times_1.py",
    "healing-defaults-2": "cluster/healing/test_default_times_2.py",
    "consistency-1": "cluster/consistency/test_series_1.py",
    "consistency-2": "cluster/consistency/test_series_2.py",
    "restarted": "cluster/generated/test_restarted.py",
    "restarted-direct": "fs/direct/test_generated_jobs.py",
    "generated": "cluster/generated/*",
    "programs-real": "cluster/ordinary/test_real_programs.py",
    "programs": "cluster/ordinary/*",
    "simulation-1": "replicator/saves/*simulated/*",
    "simulation-2": "replicator/writeback/*simulated/*",
    "simulation-3": "*/simulated/*",
    "simulation-4": "cluster/simulation/*",
    "counters": "cluster/namespace/test_counters_like_nfs.py",
    "shared-files": "cluster/namespace/test_like_nfs.py cluster/namespace/test_shared_files.py",
    "namespace": "cluster/namespace/*",
    "recovery": "cluster/recovery/* cluster/resume/*",
    "uploads": "cluster/uploads/* replicator/writeback/* s3/*",
    "replication": "cluster/replication/* cluster/network/* replicator/*",
    "trainer": "mount/run/uploading/test_trainer_outlasts_store.py",
    "job-ends": "mount/run/uploading/test_last_upload.py mount/run/team/test_quorum.py",
    "job-pauses": "mount/run/test_generated_pauses.py mount/run/test_wait_stories.py",
    "jobs-1": "mount/run/*test_[a-k]* mount/bench/test_real_trial.py",
    "jobs-2": "mount/run/*test_[l-q]* mount/login/*",
    "jobs-3": "mount/run/*",
    "posix-1": "fs/posix/test_[a-p]*",
    "posix-2": "fs/posix/*",
    "direct": "fs/direct/*",
    "frameworks": "frameworks/* cluster/test_frameworks.py cluster/test_tools_anywhere.py",
    "upgrade": "upgrade/*",
    "benchmarks": "benchmarks/*",
    "rest": "*",
}


def suite_files() -> list[str]:
    return sorted(str(path.relative_to(ROOT)) for path in ROOT.glob("tests/**/test_*.py"))


def part_of(file: str) -> str:
    return next(
        part
        for part, patterns in LONG_PARTS.items()
        if any(fnmatchcase(file, f"tests/{pattern}") for pattern in patterns.split())
    )


def files_of(part: str) -> list[str]:
    return [file for file in suite_files() if part_of(file) == part]


class Shard(NamedTuple):
    number: int
    total: int

    @classmethod
    def parse(cls, text: str) -> Shard:
        match = re.fullmatch(r"([1-9][0-9]*)/([0-9]+)", text)
        if not match or int(match[1]) > int(match[2]):
            raise argparse.ArgumentTypeError(f"{text!r} is no shard; write 2/6 for the second of 6")
        return cls(int(match[1]), int(match[2]))

    def has(self, test_id: str) -> bool:
        """Keeps the tests of a file together, because they share fixtures."""
        return zlib.crc32(test_id.partition("::")[0].encode()) % self.total == self.number - 1


if __name__ == "__main__":
    if sys.argv[1] not in LONG_PARTS:
        sys.exit(f"--long: there is no part {sys.argv[1]!r}; choose from {', '.join(LONG_PARTS)}")
    print(*files_of(sys.argv[1]), sep="\n")
