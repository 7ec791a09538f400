"""Turns facts about the machine into findings. Pure.

Invariants: each finding has a result and, unless it is "ok", advice. "fail" means that no mount is possible;
"warn" means that mounts are slower, smaller or less protected. For a user without root, the mounts are those of
`ckptfs run`: the lack of something that only root could use is "ok".
"""

from collections.abc import Iterable, Sequence
from typing import Literal

import msgspec

from mount.console.output import size_text
from mount.system import memory
from mount.system.arena import ETCD_START_BYTES, MIN_FREE_BYTES
from mount.system.features import Obstacle

DEFAULT_SHARE = 2  # by default an arena may use half of the memory
FUSE_CONF = "/etc/fuse.conf"
NAMESPACES = "namespaces"


class DoctorFinding(msgspec.Struct, frozen=True):
    """The result of one check. *advice*: the remedy, or ""."""

    check: str
    level: Literal["ok", "warn", "fail"]
    found: str
    advice: str = ""


def ok(check: str, found: str) -> DoctorFinding:
    """Returns the finding that nothing has to be done."""
    return DoctorFinding(check, "ok", found)


def warn(check: str, found: str, advice: str = "") -> DoctorFinding:
    """Returns the finding that mounts are slower, smaller or less protected than they could be."""
    return DoctorFinding(check, "warn", found, advice)


def fail(check: str, found: str, advice: str) -> DoctorFinding:
    """Returns the finding that no mount is possible."""
    return DoctorFinding(check, "fail", found, advice)


def in_first_user_namespace(uid_map: str) -> bool:
    """Returns whether a process is in the initial user namespace, from the text of /proc/PID/uid_map."""
    return uid_map.split() == ["0", "0", "4294967295"]


def only_for_root(check: str) -> DoctorFinding:
    return ok(check, "not needed without root")


def verdict_of(findings: Sequence[DoctorFinding]) -> str:
    """Returns what the findings mean as a whole, and the next step."""
    failed, warned = (
        list(dict.fromkeys(finding.check for finding in findings if finding.level == level))
        for level in ("fail", "warn")
    )
    if failed:
        return f"ckptfs does not work here yet; solve: {', '.join(failed)}"
    if NAMESPACES in warned:
        return f"ckptfs works here only with --durable in place of --over; see: {', '.join(warned)}"
    warnings = f", with warnings about: {', '.join(warned)}" if warned else ""
    return f"ckptfs works here{warnings}; to measure its gain: ckptfs bench DIR"


def judge_passthrough(admin: bool, error: str | None) -> DoctorFinding:
    """Judges whether passthrough works. *error*: of the test mount; None if it worked or was not tried."""
    if not admin:
        found = "not allowed: it needs CAP_SYS_ADMIN in the initial user namespace"
        advice = (
            "mount as root; a container needs that capability, and no user namespace of its own"
        )
    elif error is not None:
        found = f"does not work: {error}"
        advice = (
            "it needs Linux 6.9 or later with CONFIG_FUSE_PASSTHROUGH=y, and neither seccomp nor a security module "
            "may forbid it"
        )
    else:
        return ok("passthrough", "works (tried on a test mount)")
    return warn("passthrough", found, f"{advice}; without it, mounts use the slower plain I/O path")


def judge_privileges(
    uid: int, obstacle: str, refusal: Obstacle | None, conf: str
) -> list[DoctorFinding]:
    """Judges whether the user can mount: root directly, others through fusermount3 and its /etc/fuse.conf.

    *obstacle*: why neither works. `ckptfs run` then needs a user namespace; *refusal*: why it cannot mount in one.
    """
    name = "privileges"
    if obstacle:
        other = "fusermount3 (package fuse3) outside of a container"
        if uid == 0:
            other = "--cap-add SYS_ADMIN (Kubernetes: securityContext.capabilities.add)"
        if refusal is not None:
            advice = f"{refusal.remedy}; or mount with {other}"
            return [fail(name, f"cannot mount: {obstacle}, and {refusal.cause}", advice)]
        if uid != 0:
            return [ok(name, "`ckptfs run` can mount, in a user namespace; `ckptfs mount` cannot")]
        found = (
            f"{obstacle}: only `ckptfs run` can mount, in a user namespace and without passthrough"
        )
        return [warn(name, found, f"`ckptfs mount` needs {other}")]
    findings = [ok(name, f"uid {uid} can mount" if uid else "root, with CAP_SYS_ADMIN")]
    if refusal is not None:
        found = f"{refusal.cause}, so `ckptfs run` cannot mount on the store itself"
        findings.append(warn(NAMESPACES, found, refusal.remedy))
    if uid == 0:
        return findings
    if any(line.strip() == "user_allow_other" for line in conf.splitlines()):
        return [*findings, ok("fuse.conf", f"{FUSE_CONF} has user_allow_other")]
    return [*findings, ok("fuse.conf", f"no user_allow_other: only uid {uid} can use its mounts")]


def judge_memory(
    limit_bytes: int, available_bytes: int, arenas: Sequence[tuple[str, int]]
) -> DoctorFinding:
    """Judges the memory. *arenas*: name and used bytes of the existing arenas."""
    wanted_bytes = limit_bytes // DEFAULT_SHARE
    usage = ", ".join(f"{name} {size_text(used)}" for name, used in arenas)
    found = f"{size_text(available_bytes)} available of {size_text(limit_bytes)}"
    found += f"; ckptfs mounts use {usage}" if usage else ""
    if available_bytes < wanted_bytes:
        found += f"; a mount of the default size (50%) could need {size_text(wanted_bytes)}"
        size = max(1, (available_bytes >> 30) * 3 // 4)
        return warn("memory", found, f"mount with --size {size}GiB or less, or free memory")
    return ok("memory", f"{found}; a mount gets {size_text(wanted_bytes)} by default")


def judge_job_memory(
    limit_bytes: int, available_bytes: int, tmpfs: str, tmpfs_free_bytes: int
) -> DoctorFinding:
    """Judges the memory of `ckptfs run` without root, which takes only what is free, in the directory *tmpfs*."""
    wanted_bytes = min(limit_bytes // DEFAULT_SHARE, available_bytes)
    found = f"{size_text(available_bytes)} available of {size_text(limit_bytes)}"
    cluster_bytes = MIN_FREE_BYTES + ETCD_START_BYTES
    if tmpfs_free_bytes < max(wanted_bytes // 2, cluster_bytes):
        found += (
            f", but files can use only the {size_text(tmpfs_free_bytes)} that are free in {tmpfs}"
        )
        advice = "free or enlarge it (Docker: --shm-size), or set CKPTFS_RUN_DIR to a larger tmpfs"
        if tmpfs_free_bytes < MIN_FREE_BYTES:
            return fail("memory", f"{found}; a mount needs {size_text(MIN_FREE_BYTES)}", advice)
        if tmpfs_free_bytes < cluster_bytes:
            found += f"; a job on several nodes needs {size_text(cluster_bytes)} to mount"
        return warn("memory", found, advice)
    room = size_text(min(wanted_bytes, tmpfs_free_bytes))
    return ok("memory", f"{found}; files may use {room} by default")


def judge_cgroups(
    limits: Iterable[memory.CgroupLimit], total_bytes: int, *, is_user: bool = False
) -> list[DoctorFinding]:
    """Judges memory limits below the size of the RAM: written pages count for the cgroup of the writing process."""
    advice = (
        "files that a process writes to the mount count towards its cgroup's limit: choose --size below the limit "
        "minus the job's memory, or raise the limit (Kubernetes: resources.limits.memory)"
    )
    findings = []
    for limit in limits:
        if limit.limit_bytes < total_bytes:
            allowed, free = size_text(limit.limit_bytes), size_text(limit.free_bytes)
            found = f"{limit.path} allows {allowed}, of which {free} are free"
            # each job of Slurm has a limit, and `ckptfs run` keeps its files below it
            findings.append(ok("cgroup", found) if is_user else warn("cgroup", found, advice))
    return findings or [ok("cgroup", "no memory limit below this node's RAM")]


def judge_swap(meminfo: dict[str, int]) -> DoctorFinding:
    """Judges swap, because tmpfs pages can be swapped out."""
    if total := meminfo.get("SwapTotal", 0):
        found = (
            f"{size_text(total)} of swap: if memory gets short, checkpoints may be swapped to disk"
        )
        advice = "choose a --size well below the free memory, or turn swap off as root (swapoff -a)"
        return warn("swap", found, advice)
    return ok("swap", "none, so files stay in RAM")
