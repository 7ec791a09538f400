"""Runs the parts that the arguments name, or all. Exit status 1: one of them failed."""

import os
import subprocess
import sys
import time
from collections.abc import Callable
from functools import partial
from pathlib import Path

from tests.deploy.platforms import downloads, virtual_machine
from tests.deploy.platforms.training.programs import install as install_training
from tests.support.harness import REPO_ROOT

CONTRACT = "tests/fs/storage/test_contract.py"
RESUME = "tests/deploy/platforms/resume.py"  # its name keeps it out of the default suite
USER_JOB = "tests/deploy/platforms/user_job.py::test_user_resumes_after_a_crash"
DIRECT_LANE = (
    f"{USER_JOB}[whole]",
    "tests/fs/direct/test_permits.py",
    "tests/fs/direct/test_random_calls.py",
)
REPAIR = "tests/fs/integrity/test_repair_writes.py"
ONLY_LOOPBACK = ("unshare", "--net", "sh", "-c", 'ip link set lo up && exec "$@"', "-")


def run_pytest(programs: Path, *arguments: str, python: str | Path = sys.executable) -> bool:
    """Runs pytest with *programs* first on PATH. A skipped test fails."""
    env = os.environ | {"PATH": f"{programs}:{os.environ['PATH']}", "CI": "true"}
    return subprocess.call([*ONLY_LOOPBACK, python, "-m", "pytest", "-q", *arguments], env=env) == 0


def run_module(name: str, *arguments: str) -> bool:
    return (
        subprocess.call([sys.executable, "-m", f"tests.deploy.platforms.{name}", *arguments]) == 0
    )


def show_versions(environment: Path, *packages: str) -> None:
    for package in packages:
        for record in environment.glob(f"conda-meta/{package}-[0-9]*.json"):
            print(record.stem, flush=True)


def on_store(name: str, package: str) -> bool:
    environment = downloads.cached(name, lambda directory: downloads.conda(directory, package))
    show_versions(environment, package)
    server = ("-p", "tests.deploy.platforms.other_stores", f"--s3-server={name}")
    return run_pytest(environment / "bin", *server, "-m", "services", CONTRACT, RESUME)


def on_newest_etcd() -> bool:
    def unpack(directory: Path) -> None:
        architecture = subprocess.check_output(["dpkg", "--print-architecture"], text=True).strip()
        downloads.debian(
            directory, "sid", architecture, "etcd-server", "etcd-client", only="etcd-*"
        )

    return on_etcd(downloads.cached("etcd", unpack) / "usr/bin")


def on_oldest_etcd() -> bool:
    environment = downloads.cached("etcd3.4", lambda into: downloads.conda(into, "etcd=3.4.16"))
    return on_etcd(environment / "bin")


def on_etcd(programs: Path) -> bool:
    subprocess.run([programs / "etcd", "--version"], check=True)
    return run_pytest(
        programs,
        f"{RESUME}::test_job_resumes_on_another_node",
        "tests/replicator/cluster/test_etcd.py",
        "tests/replicator/cluster/test_etcd_large_answers.py",
        "tests/replicator/cluster/test_etcd_space.py",
        "tests/mount/forming/test_members.py::test_cluster_outlives_its_first_node_and_its_quorum",
        "tests/cluster/network/test_etcd_ports.py",
        "tests/cluster/namespace/test_etcd_restore.py::test_node_that_only_read_restores_the_same_snapshot_twice",
    )


def conda_python(version: str) -> Path:
    """Returns a Python of conda-forge, with pyfuse3 built for conda-forge's libfuse."""

    def install(directory: Path) -> None:
        downloads.conda(directory, f"python={version}", "pip", "libfuse3")
        env = os.environ | {"PKG_CONFIG_PATH": f"{directory}/lib/pkgconfig"}
        options = ("--no-cache-dir", "--no-binary=pyfuse3", "--no-warn-script-location")
        pip = [directory / "bin/python", *downloads.PIP_INSTALL, *options]
        subprocess.run([*pip, "setuptools", *downloads.libraries()], env=env, check=True)

    return downloads.cached(f"python{version}", install, str(downloads.libraries())) / "bin/python"


def on_python(version: str) -> bool:
    python = conda_python(version)
    show_versions(python.parents[1], "python", "libfuse3")
    return run_pytest(
        python.parent,
        *(CONTRACT, RESUME, "tests/deploy/test_packaging.py", "tests/mount/cli/test_doctor.py"),
        "tests/replicator/cluster/test_etcd.py::test_old_and_new_authorities_work_with_strict_defaults",
        "tests/fs/fuse/test_copy_threads.py::test_parallel_changes_are_right_while_workers_die",
        python=python,
    )


def on_kernel(machine: virtual_machine.Machine, *tests: str) -> bool:
    selection = ("-m", "not services", "-k", "not memory and not sidecars")
    compiler = conda_python(virtual_machine.PYTHON)
    return virtual_machine.run_tests(machine, [*selection, RESUME, *tests, CONTRACT], compiler)


def on_cgroup_2() -> bool:
    compiler = conda_python(virtual_machine.PYTHON)
    tests = ["tests/mount/daemon/test_charges.py"]
    return virtual_machine.run_tests(virtual_machine.LINUX_6_12, tests, compiler)


def on_nfs() -> bool:
    machine, compiler = virtual_machine.LINUX_6_1_WITH_NFS, conda_python(virtual_machine.PYTHON)
    tests = ["--tb=short", "-sv", "tests/deploy/platforms/nfs.py"]
    return virtual_machine.run_tests(machine, tests, compiler, has_archive=True)


def with_training(*names: str) -> bool:
    install_training()  # the tests have no network
    return run_pytest(Path("/usr/bin"), *(f"tests/deploy/platforms/training/{n}.py" for n in names))


def check_workflows() -> bool:
    environment = downloads.cached("actionlint", lambda into: downloads.conda(into, "actionlint"))
    show_versions(environment, "actionlint")
    workflows = REPO_ROOT.glob(".github/workflows/*.yml")
    return subprocess.call([environment / "bin/actionlint", *workflows]) == 0


PARTS: dict[str, Callable[[], bool]] = {
    "workflows": check_workflows,
    "archive": partial(run_module, "archive"),
    "release": partial(run_module, "release"),
    "systemd": partial(run_module, "reboots"),
    "minio": partial(on_store, "minio", "minio-server"),
    "seaweedfs": partial(on_store, "seaweedfs", "seaweedfs"),
    "etcd": on_newest_etcd,
    "etcd3.4": on_oldest_etcd,
    "slurm": partial(run_module, "slurm"),
    "restarts": partial(run_module, "restarts", "-k", "not (submitit or lightning)"),
    "frameworks": partial(run_module, "restarts", "-k", "submitit or lightning"),
    "apptainer": partial(run_module, "apptainer"),
    "outputs": partial(run_pytest, Path("/usr/bin"), "tests/deploy/platforms/outputs.py"),
    "training": partial(with_training, "losses", "small_files", "existing_run"),
    "nfs": on_nfs,
    "installation": partial(run_module, "installation"),
    "python3.14": partial(on_python, "3.14"),
    "python3.15": partial(on_python, "3.15"),
    "linux5.10": partial(
        on_kernel,
        virtual_machine.LINUX_5_10,
        f"{USER_JOB}[rhel8]",
        REPAIR,
        "tests/fs/fuse/test_exit_status.py",
        "tests/deploy/platforms/holdings.py",
    ),
    "linux6.1": partial(
        on_kernel,
        virtual_machine.LINUX_6_1,
        "tests/deploy/platforms/crashes.py",
        "tests/fs/fuse/test_exit_status.py",
        "tests/fs/fuse/test_without_resend.py",
        "tests/fs/fuse/test_copy_threads.py::test_write_in_a_thread_survives_the_worker",
        "tests/fs/fuse/test_copy_threads.py::test_read_in_a_thread_survives_the_worker",
        "tests/fs/fuse/test_copy_threads.py::test_answered_write_is_not_repeated_after_a_later_one",
        "tests/fs/fuse/test_copy_threads.py::test_parallel_changes_are_right_while_workers_die",
    ),
    "cgroup2": on_cgroup_2,
    "pages16k": partial(on_kernel, virtual_machine.PAGES_16K, *DIRECT_LANE),
    "pages64k": partial(on_kernel, virtual_machine.PAGES_64K, *DIRECT_LANE, REPAIR),
}


def main(names: list[str]) -> int:
    if unknown := [name for name in names if name not in PARTS]:
        sys.exit(f"--platforms: there is no part {unknown[0]!r}; choose from {', '.join(PARTS)}")
    if os.geteuid():
        sys.exit("--platforms: the tests mount filesystems; run them as root")
    results, lengths_s = {}, {}
    for name in names or PARTS:
        print(f"\n-- {name}", flush=True)
        began_s = time.monotonic()
        try:
            results[name] = PARTS[name]()
        except (OSError, subprocess.CalledProcessError) as error:
            print(f"cannot prepare {name}: {error}")
            results[name] = False
        lengths_s[name] = time.monotonic() - began_s
    print("\n-- result")
    for name, has_passed in results.items():
        print(f"{name}: {'passed' if has_passed else 'FAILED'} in {lengths_s[name]:.0f} s")
    return 0 if all(results.values()) else 1


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
