"""Checks that the libraries of the daemon load.

Invariant: they load in a child process, because one that was built for another machine can crash.
"""

import importlib
import signal
import subprocess
import sys

from mount.config.settings import Settings
from mount.doctor.findings import DoctorFinding, fail, ok, warn
from mount.system import isolated

LOAD_S = 120.0  # a shared filesystem can be slow
CLUSTER, S3 = "a cluster", "a store in S3"
# A module with the compiled part of each library, and the feature that needs it; "": every mount.
MODULES = {
    "pyfuse3": "",
    "trio": "",
    "msgspec": "",
    "xxhash": "",
    "sqlite3": "",
    "ssl": "",
    "prometheus_client": "",
    "rich.progress": "",
    "regex": "a rule with `group`",
    "hpack": CLUSTER,
    "urllib3": CLUSTER,
    "cryptography.x509": CLUSTER,
    "botocore.session": S3,
}


def check_libraries(settings: Settings | None) -> list[DoctorFinding]:
    """Returns a finding for each library that does not load. It is a failure if these *settings* need it."""
    needed = {""}
    if settings and (settings.cluster or settings.new_cluster or settings.join):
        needed.add(CLUSTER)
    if settings and settings.durable and not settings.store_directory:
        needed.add(S3)
    findings, versions, waiting = [], [], list(MODULES)
    while waiting:
        try:
            loaded, error = _load(waiting)
        except (OSError, subprocess.TimeoutExpired) as problem:
            return [warn("libraries", f"cannot be checked: {problem}", "run doctor again")]
        versions += loaded
        for module in waiting[len(loaded) :][:1]:
            findings.append(_judge(module, error, is_needed=MODULES[module] in needed))
        del waiting[: len(loaded) + 1]
    return findings or [ok("libraries", ", ".join(versions))]


def _judge(module: str, error: str, *, is_needed: bool) -> DoctorFinding:
    name, feature = module.partition(".")[0], MODULES[module]
    found = f"{name} does not load" + (f", and {feature} needs it" if feature else "")
    advice = "use the archive of ckptfs, which has all libraries"
    if name not in sys.stdlib_module_names:
        advice += f"; or on this machine: pip install --force-reinstall {name}"
    if name == "pyfuse3":
        advice += " (it needs the packages libfuse3-dev, pkg-config and gcc)"
    return (fail if is_needed else warn)("libraries", f"{found}: {error}", advice)


def _load(modules: list[str]) -> tuple[list[str], str]:
    """Returns the versions of the modules before the first one that fails, and its error."""
    done = subprocess.run(
        isolated.command(__name__, *modules),
        capture_output=True,
        text=True,
        errors="replace",
        timeout=LOAD_S,
        check=False,
    )
    crash = signal.strsignal(-done.returncode) if done.returncode < 0 else ""
    return done.stdout.splitlines(), crash or done.stderr.strip().rpartition("\n")[2]


def main() -> int:
    """Imports the modules in the arguments, and prints a line for each."""
    for module in sys.argv[1:]:
        importlib.import_module(module)
        name = module.partition(".")[0]
        version = getattr(sys.modules[name], "__version__", "")
        sys.stdout.write(f"{name} {version}".strip() + "\n")
        sys.stdout.flush()
    return 0
