"""`ckptfs doctor`: collects facts about this machine and prints the findings.

Invariants: it changes nothing, removes its test mounts and objects, and reports a check that cannot run as a finding.
The functions here collect facts; mount.doctor.findings judges them.
"""

import contextlib
import os
import platform
import shutil
from collections.abc import Callable
from pathlib import Path

import click
import msgspec

from fs import presence
from fs.errors import CkptfsError
from fs.fuse.library import LIBRARY
from mount.config import active, loader
from mount.config.settings import Settings
from mount.console.output import (
    coloured,
    json_option,
    optional_mountpoint,
    print_json,
    say,
    say_warnings,
    size_text,
    terminal_columns,
    wrapped,
)
from mount.doctor import findings as doctor_rules
from mount.doctor import probe
from mount.doctor.disk import check_disk
from mount.doctor.etcd import check_etcd, check_etcd_program
from mount.doctor.findings import DoctorFinding, fail, ok, warn
from mount.doctor.libraries import check_libraries
from mount.system import disk_dir, features, logind, memory, mounts, namespaces, preload, run_dir
from mount.system.quota import user_space

HOST_PID_NAMESPACE = 0xEFFFFFFC  # its inode number


def _read_text(path: str | Path) -> str:
    try:
        return Path(path).read_text(errors="replace")
    except OSError:
        return ""


def _is_user() -> bool:
    """Returns whether the caller is not root, whatever a container calls it."""
    return namespaces.true_identity().uid != 0


def _may_mount() -> bool:
    return os.getuid() == 0 and namespaces.may_mount()


def check_kernel() -> list[DoctorFinding]:
    if obstacle := features.kernel_obstacle():
        return [fail(*obstacle)]
    return [ok(features.KERNEL, f"Linux {platform.release()}")]


def check_device() -> list[DoctorFinding]:
    if obstacle := features.device_obstacle():
        return [fail(*obstacle)]
    return [ok(features.DEVICE, "can be opened")]


def check_passthrough() -> list[DoctorFinding]:
    """Checks FUSE passthrough with a test mount, if this user may mount."""
    if _is_user():
        return [doctor_rules.only_for_root("passthrough")]
    admin = _may_mount() and doctor_rules.in_first_user_namespace(_read_text("/proc/self/uid_map"))
    error = None
    if admin:
        try:
            error = probe.passthrough()
        except OSError as failure:
            error = f"{failure.filename or 'test mount'}: {failure.strerror}"
    return [doctor_rules.judge_passthrough(admin, error)]


def check_direct_lane() -> list[DoctorFinding]:
    """Checks the library that `ckptfs run` preloads."""
    if (problem := preload.library_problem(LIBRARY)) is None:
        return [
            ok("direct lane", f"for files without passthrough, `ckptfs run` preloads {LIBRARY}")
        ]
    cause, remedy = problem
    found = f"{LIBRARY} {cause}: without passthrough, jobs use the slower plain I/O path"
    return [warn("direct lane", found, remedy)]


def check_privileges() -> list[DoctorFinding]:
    refusal = features.mount_obstacle(covers=True)
    if refusal and namespaces.may_mount() and features.mount_obstacle(covers=False):
        return [fail(*refusal)]
    findings = doctor_rules.judge_privileges(
        os.getuid(), namespaces.why_no_mount(), refusal, _read_text(doctor_rules.FUSE_CONF)
    )
    if refusal is None and (obstacle := features.mount_obstacle(covers=True, has_tasks=True)):
        findings.append(warn("tasks", obstacle.cause, obstacle.remedy))
    return findings


def check_job_crashes() -> list[DoctorFinding]:
    """Checks whether a mount that starts here would see how its writers end."""
    name = "job crashes"
    if _is_user():
        return [ok(name, "`ckptfs run` sees how the processes of its command end")]
    from fs.fuse.exit_status import OUTSIDE_REMEDY, UNSEEN, ExitStatuses  # needs trio

    with contextlib.closing(ExitStatuses()) as statuses:
        if statuses.obstacle is not None:
            cause, remedy = statuses.obstacle
            return [warn(name, f"{cause}, so {UNSEEN}", remedy)]
    if os.stat("/proc/self/ns/pid").st_ino != HOST_PID_NAMESPACE:
        found = f"seen only in this PID namespace; outside of it, {UNSEEN}"
        return [warn(name, found, f"if jobs run outside, {OUTSIDE_REMEDY}")]
    return [ok(name, "the kernel reports how writers end")]


def check_memory() -> list[DoctorFinding]:
    arenas = [
        (run.name, shutil.disk_usage(run.arena).used)
        for run in run_dir.all_run_dirs()
        if presence.is_dir(run.arena) and os.path.ismount(run.arena)
    ]
    meminfo, sizes = memory.meminfo(), (memory.memory_limit_bytes(), memory.available_bytes())
    if _is_user():
        base = run_dir.base_dir(namespaces.true_identity().uid)
        tmpfs = next(filter(os.path.isdir, (base, *base.parents)))
        if not os.access(tmpfs, os.W_OK | os.X_OK):
            advice = "set CKPTFS_RUN_DIR to a directory of your own on a tmpfs"
            return [fail("memory", f"{base}: you may not write there", advice)]
        space = user_space(tmpfs)
        free_bytes = space.free_bytes if space.total_bytes else meminfo["MemTotal"]
        room = doctor_rules.judge_job_memory(*sizes, str(tmpfs), free_bytes)
    else:
        room = doctor_rules.judge_memory(*sizes, arenas)
    return [
        room,
        *doctor_rules.judge_cgroups(
            memory.cgroup_limits(), meminfo["MemTotal"], is_user=_is_user()
        ),
        doctor_rules.judge_swap(meminfo),
    ]


def _used_bytes(arena: Path) -> int:
    if os.path.ismount(arena):
        return shutil.disk_usage(arena).used
    return sum(path.lstat().st_blocks * 512 for path in arena.glob("data/*"))


def check_leftovers() -> list[DoctorFinding]:
    """Finds mounts whose supervisor has died, and memory that unmounted filesystems still use."""
    findings = []
    for entry in mounts.mounts():
        if entry.kind != mounts.FUSE_TYPE or entry.owner != os.getuid():
            continue
        if mounts.is_dead(entry.target):
            advice = f"to get its files back: ckptfs mount {entry.target}; to remove it: ckptfs umount {entry.target}"
            findings.append(warn("leftovers", f"{entry.target}: a dead mount", advice))
    for run in run_dir.all_run_dirs():
        if run.has_data() and run.state() == "unmounted":
            target = run.mountpoint() or "MOUNTPOINT"
            advice = (
                f"to get its files back: ckptfs mount {target} --name {run.name}; "
                f"to free the memory: ckptfs umount {run.name} --discard"
            )
            if run.is_of_job():
                advice = "to upload and free them, repeat that job's `ckptfs run` on all its nodes; `-- true` is enough"
            found = f"{run.path}: not mounted, but its files still use {size_text(_used_bytes(run.arena))} of RAM"
            if on_disk := disk_dir.used_bytes(run.path):
                found += f" and {size_text(on_disk)} of its disk"
            findings.append(warn("leftovers", found, advice))
    return findings or [
        ok("leftovers", "no dead mounts, no memory in use by unmounted filesystems")
    ]


def check_mountpoint(mountpoint: str) -> list[DoctorFinding]:
    """Checks a directory to mount on, or an existing mount."""
    name = "mountpoint"
    if mounts.is_dead(mountpoint):
        advice = f"to replace it and get its files back: ckptfs mount {mountpoint}"
        return [warn(name, f"{mountpoint}: a dead mount", advice)]
    if _is_user() and not os.path.lexists(mountpoint):
        parent = Path(mountpoint).parent
        if os.path.isdir(parent) and os.access(parent, os.W_OK | os.X_OK):
            return [ok(name, f"{mountpoint}: `ckptfs run --over` will create it")]
    if not os.path.isdir(mountpoint):
        return [fail(name, f"{mountpoint}: not a directory", f"mkdir -p {mountpoint}")]
    entry = mounts.mount_at(os.path.realpath(mountpoint))
    if entry is not None and entry.kind == mounts.FUSE_TYPE:
        state = None
        with contextlib.suppress(CkptfsError):  # another user's
            if (run := run_dir.find(mountpoint)).is_of_job():
                return [ok(name, f"{mountpoint}: mounted by `ckptfs run`")]
            state = run.supervisor()
        lane = state.lane if state is not None else "unknown"
        found = f"{mountpoint}: mounted (I/O path: {lane})"
        if lane == "plain":
            advice = "slower than passthrough: see the finding above; remount after solving it"
            if _is_user():
                advice = "a mount of `ckptfs run` gets the faster direct I/O path"
            return [warn(name, found, advice)]
        return [ok(name, found)]
    if _is_user() and not os.access(mountpoint, os.W_OK | os.X_OK):
        return [warn(name, f"{mountpoint}: you may not write there", "choose one of your own")]
    if os.listdir(mountpoint):
        if _is_user():
            return [ok(name, f"{mountpoint}: has files, ready for `ckptfs run --over`")]
        advice = "choose an empty directory, or mount with --nonempty, which hides its contents"
        return [warn(name, f"{mountpoint}: not empty", advice)]
    return [ok(name, f"{mountpoint}: empty directory, ready to mount")]


def _settings_to_check(given: Settings | None, mountpoint: str | None) -> Settings | None:
    """Returns the *given* settings, or else those of the mount at *mountpoint*."""
    settings = given
    if settings is None:
        with contextlib.suppress(CkptfsError, OSError):  # not mounted, or by another user
            settings = loader.load_all(None, {}).settings
            if mountpoint is not None:
                settings = active.read(run_dir.find(mountpoint)).settings
    return settings


def check_variables() -> list[DoctorFinding]:
    """Checks the settings in the environment, which each new mount reads."""
    try:
        loader.load_all(None, {})
    except CkptfsError as error:
        return [fail("settings", str(error), "correct it, or unset its CKPTFS_ variable")]
    return []


def check_stores(given: Settings | None, mountpoint: str | None) -> list[DoctorFinding]:
    """Checks the object store of the *given* settings, or else that of the mount at *mountpoint*."""
    settings = _settings_to_check(given, mountpoint)
    if settings is None or not settings.durable:
        return []
    entry = mounts.mount_at(os.path.realpath(settings.store_directory or "/"))
    if entry is not None and entry.kind == mounts.FUSE_TYPE and given is None:
        return []  # under --over, the probes would become files of the job
    from mount.doctor.store import check_store  # imported late: boto3 is slow to import

    # a mount may have other credentials than this command
    return [
        msgspec.structs.replace(finding, level="warn")
        if given is None and finding.level == "fail"
        else finding
        for finding in check_store(settings)
    ]


def check_logout() -> list[DoctorFinding]:
    """Warns if a logout deletes the files of this user's mounts."""
    uid = namespaces.true_identity().uid
    if logind.deletes_at_logout(run_dir.base_dir(uid), uid):
        return [warn("logout", logind.CAUSE, logind.REMEDY)]
    # A job's own user namespace looks like a container's. `ckptfs run` has looked before it entered that.
    if "CKPTFS_DIR" not in os.environ and logind.is_hidden(run_dir.base_dir(uid), uid):
        return [warn("logout", logind.HIDDEN, logind.HIDDEN_REMEDY)]
    return []


CHECKS: tuple[Callable[[], list[DoctorFinding]], ...] = (
    check_kernel,
    check_device,
    check_privileges,
    check_passthrough,
    check_direct_lane,
    check_job_crashes,
    check_memory,
    check_logout,
    check_leftovers,
    check_etcd,
)


def run_checks(mountpoint: str | None = None) -> list[DoctorFinding]:
    """Runs all checks. A check that cannot run becomes a warning."""
    findings = []
    for check in CHECKS:
        name = check.__name__.removeprefix("check_").replace("_", " ")
        try:
            findings += check()
        except OSError as error:
            where = f"{error.filename}: " if error.filename else ""
            findings.append(warn(name, f"cannot be checked: {where}{error.strerror}"))
        except ImportError as error:
            findings.append(warn(name, f"cannot be checked: {error}"))
    if mountpoint is not None:
        findings += check_mountpoint(mountpoint)
    return findings


SIGNS = {"ok": ("ok  ", "green"), "warn": ("warn", "yellow"), "fail": ("FAIL", "red")}


def print_findings(findings: list[DoctorFinding], columns: int) -> None:
    """Prints each finding and its advice, in lines of at most *columns*."""
    width = max(len(finding.check) for finding in findings)
    for finding in findings:
        sign, colour = SIGNS[finding.level]
        head = f"{sign}  {finding.check:{width}}  "
        first, *lines = wrapped(head + finding.found, columns, len(head))
        click.echo(coloured(sign, colour) + first[len(sign) :])
        if finding.advice:
            lines += wrapped(f"{'':{len(head)}}-> {finding.advice}", columns, len(head) + 3)
        for line in lines:
            say(line)


@click.command(short_help="Check this machine for problems.")
@optional_mountpoint
@click.option(
    "--config", "config_path", type=click.Path(path_type=Path), help="Configuration file (TOML)."
)
@click.option("--disk", type=click.Path(), help="Directory on a local disk to try.")
@click.option("--durable", help="Store to try: s3://BUCKET/PREFIX or a directory.")
@click.option(
    "--s3-endpoint", "endpoint_url", help="S3 server other than AWS: http(s)://HOST[:PORT]."
)
@click.option("--s3-region", "region", help="Region of the bucket.")
@click.option("--s3-profile", "profile", help="Profile in ~/.aws/config.")
@click.option(
    "--read-only", is_flag=True, default=None, help="Try only to list and read the store."
)
@json_option
def doctor(
    mountpoint: str | None,
    *,
    config_path: Path | None,
    disk: str | None,
    durable: str | None,
    read_only: bool | None,
    as_json: bool,
    **s3: str | None,
) -> None:
    """Check this machine, and MOUNTPOINT if given, for problems that prevent mounting or make it slow.

    With a store (--durable, --config, or that of the mount), try each kind of request on it.

    Without root, check what `ckptfs run` needs. Each problem comes with advice, and the last line is a verdict.
    Exit status: 1 if mounting is not possible.

    Example: ckptfs doctor
    """
    given = None
    if config_path or durable or read_only or any(s3.values()):
        loaded = loader.load_all(config_path, {"durable": durable, "read_only": read_only}, s3)
        say_warnings(loaded.warnings)
        given = loaded.settings
        if not (given.durable or config_path):
            raise click.UsageError("name the store to try: --durable URL")
    settings = _settings_to_check(given, mountpoint)
    findings = check_libraries(settings)
    # the other checks use the libraries
    if all(finding.level != "fail" for finding in findings):
        findings = run_checks(mountpoint) + findings + check_etcd_program(settings)
        findings += check_stores(given, mountpoint) if settings else check_variables()
    if disk := disk or (settings.disk if settings else ""):
        findings += check_disk(os.path.abspath(disk))
    verdict = doctor_rules.verdict_of(findings)
    if as_json:
        print_json({"findings": findings, "verdict": verdict})
    else:
        print_findings(findings, terminal_columns())
        for line in ("", *wrapped(f"verdict: {verdict}", terminal_columns())):
            say(line)
    if any(finding.level == "fail" for finding in findings):
        raise click.exceptions.Exit(1)
