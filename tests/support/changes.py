"""Chooses the tests for `tests/run.sh --changed`. Prints their files, and on stderr the reasons."""

from __future__ import annotations

import os
import re
import subprocess
import sys
from pathlib import Path

from tests.support.parts import ROOT, suite_files

# The tests of a folder are those directly in the same folder below tests/, and these. A pattern is a folder or files.
FURTHER_TESTS = {
    ".": "deploy/test_packaging.py docs/test_layout.py",
    "docs": "benchmarks/test_page.py deploy/test_packaging.py",
    "examples": "frameworks/test_*examples.py",
    "examples/deploy": "deploy",
    "examples/monitoring": "deploy/test_alerts.py",
    "fs": "fs/fuse/test_syscalls.py fs/posix/test_errnos.py",
    "fs/cache": "fs/local_disk",
    "fs/fuse": "fs/direct fs/posix/test_side_by_side.py",
    "fs/history": "mount/cli/test_report.py cluster/simulation/test_history*",
    "fs/keeper": "cluster/generated cluster/simulation/test_*saves.py cluster/simulation/test_*recover*",
    "fs/storage/directory": "fs/storage/test_contract.py fs/*/test_*directory*",
    "fs/storage/s3": "fs/storage/test_contract.py fs/storage/test_s3* s3/shared s3/test_body_checks.py",
    "fs/upload": "cluster/generated cluster/simulation/test_*cuts*",
    "mount/bench/mounts": "mount/bench benchmarks",
    "mount/bench/trial": "mount/bench",
    "mount/cli/checkpoints": "mount/cli",
    "mount/cli/report": "mount/cli/test_report* mount/run/output/test_report*",
    "mount/console": "mount/cli",
    "mount/control/handlers": "mount/control mount/test_drain.py",
    "mount/daemon/bootstrap": "mount/bootstrap",
    "mount/daemon/supervision": "mount/daemon",
    "mount/doctor": "mount/cli/test_doctor*",
    "mount/launcher": "mount/test_python_interface.py deploy/test_packaging.py",
    "mount/monitoring": "*/test_metrics.py mount/cli/test_logs.py",
    "mount/node": "mount mount/control mount/daemon/test_builder.py",
    "mount/node/cluster": "cluster/test_members.py cluster/simulation/test_timing.py",
    "mount/node/elected": "cluster/generated cluster/simulation/test_*uploads.py cluster/simulation/test_*restore*",
    "mount/protocol": "mount/control",
    "mount/run/scheduler": "mount/run/meeting",
    "mount/system": "mount",
    "mount/upgrade": "upgrade",
    "replicator/checkpoints": "cluster/generated cluster/simulation/test_*recover*",
    "replicator/fallback": "cluster/simulation/test_*versions.py",
    "replicator/locks": "cluster/*/test_*lock*",
    "replicator/metadata": "cluster/namespace/test_namespace.py",
    "replicator/metadata/offline": "replicator/metadata cluster/namespace/test_offline.py",
    "replicator/replication": "cluster/*/test_*copies.py",
    "replicator/uploads": "replicator/test_group_commit.py cluster/uploads",
    ".ci": "support",
    ".github": "support",
    "tests": "support",
}


def expand(pattern: str) -> list[str]:
    """Returns the test files of a pattern."""
    if not Path(pattern).name.startswith("test_"):
        pattern += "/test_*"
    paths = (ROOT / "tests").glob(pattern)
    return sorted(str(path.relative_to(ROOT)) for path in paths if path.suffix == ".py")


def patterns_of_folder(folder: Path) -> list[str]:
    mirror = str(folder).removeprefix("tests/")
    has_mirror = any((ROOT / "tests" / mirror).glob("test_*.py"))
    return ([mirror] if has_mirror else []) + FURTHER_TESTS.get(str(folder), "").split()


def patterns_of(file: str) -> list[str]:
    """Returns the tests for a changed file. A folder without tests has those of the folder above it."""
    path = Path("docs/CONTRIBUTING.md" if file.endswith(".md") else file)
    if file.startswith("tests/") and path.match("test_*.py"):
        patterns = [file.removeprefix("tests/")]
    else:
        patterns = next(filter(None, map(patterns_of_folder, path.parents)))
    if file.startswith("tests/") and path.suffix == ".py":
        package, name = re.escape(".".join(path.parent.parts)), re.escape(path.stem)
        imports = re.compile(rf"from {package}(\.| import .*)\b{name}\b")
        users = [test for test in suite_files() if imports.search((ROOT / test).read_text())]
        patterns += [test.removeprefix("tests/") for test in users]
    return patterns


def changed_files(root: Path) -> tuple[str, list[str]]:
    """Returns the upstream or main, and the files that differ from the commit at which this branch has left it."""

    def git(*arguments: str) -> str:
        return os.fsdecode(
            subprocess.check_output(["git", *arguments], cwd=root, stderr=subprocess.PIPE)
        )

    for branch in ("@{upstream}", "main", "origin/main"):
        try:
            base = git("merge-base", "HEAD", branch).strip()
        except subprocess.CalledProcessError as error:
            cause = os.fsdecode(error.stderr).partition("\n")[0] or "no common commit"
            continue
        names = git("diff", "-z", "--name-only", "--no-renames", "--relative", base)
        names += git("ls-files", "-z", "--others", "--exclude-standard")
        return git("rev-parse", "--abbrev-ref", branch).strip(), sorted(names.split("\0")[:-1])
    sys.exit(
        f"--changed: cannot compare with an upstream or main ({cause}); name the tests instead"
    )


def main() -> None:
    branch, files = changed_files(ROOT)
    print(f"\n-- files that differ from {branch}: {len(files)}", file=sys.stderr)
    by_folder: dict[Path, list[str]] = {}
    for file in files:
        by_folder.setdefault(Path(file).parent, []).extend(filter(expand, patterns_of(file)))
    for folder, patterns in by_folder.items():
        names = " ".join(f"tests/{pattern}" for pattern in dict.fromkeys(patterns))
        print(f"{folder}/: {names or 'no tests'}", file=sys.stderr)
    chosen = {test for patterns in by_folder.values() for one in patterns for test in expand(one)}
    print(*sorted(chosen), sep="\n")


if __name__ == "__main__":
    main()
