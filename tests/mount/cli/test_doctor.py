"""Tests of `ckptfs doctor` with simulated machines, and on the machine that runs the tests."""

import errno
import json
import os
import subprocess
import sys
from pathlib import Path

import pytest

from mount.config.settings import Settings
from mount.doctor import command, libraries
from mount.doctor import findings as doctor_rules
from mount.doctor.command import check_mountpoint
from mount.doctor.etcd import check_etcd_program
from mount.doctor.findings import DoctorFinding
from mount.system import fuse_device, namespaces
from mount.system.memory import CgroupLimit
from tests.support.harness import REPO_ROOT
from tests.support.waiting import DEADLINE_S

GIB = 1 << 30


def level(finding: DoctorFinding) -> str:
    """Returns the level of a finding. Checks that each finding except "ok" has advice."""
    assert (finding.level == "ok") == (finding.advice == ""), finding
    return finding.level


def test_capability_is_read_from_the_effective_set(tmp_path):
    status = "CapPrm:\t000001ffffffffff\nCapEff:\t{:016x}\nCapBnd:\t000001ffffffffff\n"
    assert not namespaces.may_mount(tmp_path)
    (tmp_path / "self").mkdir()
    for effective, expected in ((0x1FFFFFFFFFF, True), (0x200000, True), (0x1FFFFDFFFFF, False)):
        (tmp_path / "self/status").write_text(status.format(effective))
        assert namespaces.may_mount(tmp_path) == expected


@pytest.mark.parametrize(
    ("path", "text", "wish"),
    [
        ("sys/kernel/unprivileged_userns_clone", "0", "unprivileged_userns_clone=1"),
        ("sys/kernel/apparmor_restrict_unprivileged_userns", "1", "AppArmor profile"),
        ("sys/kernel/apparmor_restrict_unprivileged_userns", "0", "to allow user namespaces"),
        ("self/status", "Name:\tsh\nSeccomp:\t2", "unshare(2)"),
    ],
)
def test_refused_namespace_names_the_setting(tmp_path, path, text, wish):
    (tmp_path / path).parent.mkdir(parents=True)
    (tmp_path / path).write_text(text + "\n")
    assert wish in namespaces.explain_refusal(errno.EPERM, tmp_path).remedy


def test_root_of_a_container_is_not_in_the_first_user_namespace():
    assert doctor_rules.in_first_user_namespace("         0          0 4294967295\n")
    assert not doctor_rules.in_first_user_namespace("         0     100000      65536\n")


def test_passthrough():
    assert level(doctor_rules.judge_passthrough(True, None)) == "ok"
    without = doctor_rules.judge_passthrough(False, None)
    assert level(without) == "warn"
    assert "CAP_SYS_ADMIN" in without.found
    failing = doctor_rules.judge_passthrough(True, "registering a backing file: EPERM")
    assert level(failing) == "warn"
    assert "registering a backing file: EPERM" in failing.found


def test_privileges():
    refusal = namespaces.explain_refusal(errno.ENOSPC)
    (contained,) = doctor_rules.judge_privileges(1000, "no helper", None, "")
    assert level(contained) == "ok" and "ckptfs run" in contained.found
    assert doctor_rules.judge_privileges(1000, "", refusal, "")[1].advice == refusal.remedy
    (root,) = doctor_rules.judge_privileges(0, "", None, "")
    assert level(root) == "ok"
    (powerless,) = doctor_rules.judge_privileges(0, "no capability", refusal, "")
    assert level(powerless) == "fail"
    (helpless,) = doctor_rules.judge_privileges(1000, "no helper", refusal, "user_allow_other\n")
    assert level(helpless) == "fail"
    assert "fuse3" in helpless.advice
    allowed = doctor_rules.judge_privileges(1000, "", None, "user_allow_other\n")
    assert [level(finding) for finding in allowed] == ["ok", "ok"]
    commented = doctor_rules.judge_privileges(1000, "", None, "#user_allow_other\n")
    assert [level(finding) for finding in commented] == ["ok", "ok"]
    assert "only uid 1000" in commented[1].found and "only" not in allowed[1].found
    assert level(*doctor_rules.judge_privileges(0, "no capability", None, "")) == "warn"


def test_user_is_warned_only_of_what_a_job_lacks():
    of_slurm = CgroupLimit("/sys/fs/cgroup/job_7", 4 * GIB, 0, 0)
    assert level(*doctor_rules.judge_cgroups([of_slurm], 24 * GIB, is_user=True)) == "ok"
    assert level(doctor_rules.judge_job_memory(24 * GIB, 8 * GIB, "/dev/shm", 11 * GIB)) == "ok"
    assert level(doctor_rules.judge_job_memory(24 * GIB, 8 * GIB, "/dev/shm", 64 << 20)) == "warn"


@pytest.mark.parametrize(("free_mib", "expected"), [(0, "fail"), (64, "warn"), (256, "warn")])
def test_small_tmpfs_says_which_jobs_cannot_mount(free_mib, expected):
    finding = doctor_rules.judge_job_memory(24 * GIB, 8 * GIB, "/dev/shm", free_mib << 20)
    assert (level(finding), "several nodes" in finding.found) == (expected, free_mib == 64)


def test_verdict_names_the_worst_findings():
    findings = [doctor_rules.ok("kernel", "new")]
    assert doctor_rules.verdict_of(findings).startswith("ckptfs works here; ")
    findings.append(doctor_rules.judge_swap({"SwapTotal": GIB}))
    assert "works here, with warnings about: swap;" in doctor_rules.verdict_of(findings)
    findings += doctor_rules.judge_privileges(1, "", namespaces.explain_refusal(errno.ENOSPC), "")
    assert "only with --durable" in doctor_rules.verdict_of(findings)
    findings.append(doctor_rules.fail("kernel", "old", "replace it"))
    assert doctor_rules.verdict_of(findings) == "ckptfs does not work here yet; solve: kernel"


@pytest.mark.parametrize(
    ("name", "remedy"),
    [("a", ""), ("missing", "C compiler"), ("a b", "directory"), ("a:b", "directory")],
)
def test_direct_lane(monkeypatch, tmp_path, name, remedy):
    monkeypatch.setattr(command, "LIBRARY", tmp_path / name)
    if name != "missing":
        (tmp_path / name).touch()
    (finding,) = command.check_direct_lane()
    assert level(finding) == ("warn" if remedy else "ok")
    assert str(tmp_path / name) in finding.found and remedy in finding.advice


def test_memory_is_compared_with_the_default_size():
    assert level(doctor_rules.judge_memory(24 * GIB, 12 * GIB, [])) == "ok"
    tight = doctor_rules.judge_memory(24 * GIB, 8 * GIB, [("mnt-ckpt", 10 * GIB)])
    assert level(tight) == "warn"
    assert "mnt-ckpt 10.0 GiB" in tight.found
    assert "--size 6GiB" in tight.advice


def test_only_cgroups_that_bind_are_reported():
    loose = CgroupLimit("/sys/fs/cgroup/big", 100 * GIB, 0, 0)
    tight = CgroupLimit("/sys/fs/cgroup/pod", 4 * GIB, 3 * GIB, GIB // 2)
    assert [level(f) for f in doctor_rules.judge_cgroups([loose], 24 * GIB)] == ["ok"]
    (finding,) = doctor_rules.judge_cgroups([loose, tight], 24 * GIB)
    assert level(finding) == "warn"
    assert "/sys/fs/cgroup/pod allows 4.0 GiB, of which 1.5 GiB are free" in finding.found


def test_swap():
    assert level(doctor_rules.judge_swap({"SwapTotal": 0})) == "ok"
    assert level(doctor_rules.judge_swap({"SwapTotal": 8 * GIB})) == "warn"


def test_a_check_that_fails_becomes_a_finding(monkeypatch):
    def check_broken() -> list[DoctorFinding]:
        raise OSError(errno.EACCES, "Permission denied", "/somewhere")

    monkeypatch.setattr(command, "CHECKS", (check_broken, command.check_kernel))
    broken, kernel = command.run_checks()
    assert (broken.check, broken.level) == ("broken", "warn")
    assert "/somewhere: Permission denied" in broken.found
    assert kernel.check == "kernel"


def test_missing_device(monkeypatch, tmp_path):
    monkeypatch.setattr(fuse_device, "DEVICE", str(tmp_path / "fuse"))
    (finding,) = command.check_device()
    assert level(finding) == "fail"


def test_a_device_that_the_user_cannot_open_fails(monkeypatch, tmp_path):
    """fusermount3 opens it without its privileges."""
    monkeypatch.setattr(fuse_device, "DEVICE", str(tmp_path))
    monkeypatch.setattr(command.os, "getuid", lambda: 1000)
    (finding,) = command.check_device()
    assert level(finding) == "fail"


def test_missing_library(monkeypatch):
    monkeypatch.setattr(libraries, "MODULES", {"no_such_library": ""})
    (finding,) = libraries.check_libraries(None)
    assert level(finding) == "fail"
    assert "no_such_library" in finding.advice


def test_libraries_that_do_not_load_are_named(tmp_path, monkeypatch):
    (tmp_path / "cryptography").mkdir()
    (tmp_path / "cryptography/__init__.py").touch()
    (tmp_path / "cryptography/x509.so").write_text("for another machine")
    (tmp_path / "botocore.py").write_text("import os; os.kill(os.getpid(), 9)")
    program = f"import sys, {libraries.__name__} as own; sys.path.insert(0, {str(tmp_path)!r}); own.main()"
    monkeypatch.setattr(
        libraries.isolated, "command", lambda _, *names: [sys.executable, "-c", program, *names]
    )
    unloadable, crashing = libraries.check_libraries(Settings(new_cluster=True))
    assert (level(unloadable), level(crashing)) == ("fail", "warn")
    assert "x509.so" in unloadable.found
    assert crashing.found == "botocore does not load, and a store in S3 needs it: Killed"


def test_missing_etcd_fails_only_where_it_is_needed(tmp_path, monkeypatch):
    def levels(**settings):
        return list(map(level, check_etcd_program(Settings(**settings))))

    monkeypatch.setenv("PATH", str(tmp_path))
    monkeypatch.setattr(sys, "executable", str(tmp_path / "python"))
    assert levels(new_cluster=True) == levels(join="node-1") == ["fail"]
    assert (levels(), levels(cluster="etcds://etcd-1")) == (["warn"], [])
    for version, expected in (("3.3.25", "fail"), ("3.5.9", "ok")):
        (tmp_path / "etcd").write_text(f"#!/bin/sh\necho etcd Version: {version}; echo >> $0.runs")
        (tmp_path / "etcd").chmod(0o755)
        assert levels(new_cluster=True) == [expected]
    assert levels(new_cluster=True) == ["ok"]
    assert (tmp_path / "etcd.runs").read_text() == "\n\n"  # once for each program


@pytest.mark.parametrize("is_user", [False, True])
def test_mountpoints(tmp_path, monkeypatch, is_user):
    monkeypatch.setattr(command, "_is_user", lambda: is_user)
    (finding,) = command.check_mountpoint(str(tmp_path / "missing"))
    assert level(finding) == ("ok" if is_user else "fail")
    (finding,) = command.check_mountpoint(str(tmp_path))
    assert level(finding) == "ok"
    (tmp_path / "file").touch()
    (finding,) = command.check_mountpoint(str(tmp_path))
    assert level(finding) == ("ok" if is_user else "warn")


def doctor_command(*arguments: str, env: dict[str, str] | None = None) -> tuple[int, list[dict]]:
    done = subprocess.run(
        [
            sys.executable,
            "-c",
            "from mount.doctor.command import doctor; doctor()",
            "--json",
            *arguments,
        ],
        cwd=REPO_ROOT,
        env=env or dict(os.environ),
        capture_output=True,
        text=True,
        timeout=DEADLINE_S,
        check=False,
    )
    assert not done.stderr, done.stderr
    return done.returncode, json.loads(done.stdout)["findings"]


def test_doctor_runs_all_checks_and_leaves_no_mount(tmp_path):
    before = Path("/proc/self/mounts").read_text().count("ckptfs-doctor")
    env = dict(os.environ) | {"CKPTFS_RUN_DIR": str(tmp_path)}
    status, findings = doctor_command(env=env)
    checks = {finding["check"] for finding in findings}
    assert checks >= {
        "kernel",
        "/dev/fuse",
        "privileges",
        "passthrough",
        "direct lane",
        "job crashes",
        "memory",
        "cgroup",
        "swap",
        "leftovers",
        "libraries",
    }
    assert status == any(finding["level"] == "fail" for finding in findings)
    assert Path("/proc/self/mounts").read_text().count("ckptfs-doctor") == before


@pytest.mark.long
def test_leftovers_are_reported_with_advice(make_mount):
    mount = make_mount(size="64MiB")
    (mount.path / "kept").write_bytes(b"x" * 4096)
    _, findings = doctor_command(str(mount.path), env=mount.env)
    assert not [f for f in findings if f["check"] == "leftovers" and mount.name in f["advice"]]
    assert [f["found"] for f in findings if f["check"] == "mountpoint"] == [
        f"{mount.path}: mounted (I/O path: {mount.lane})"
    ]

    mount.kill_supervisor()
    _, findings = doctor_command(str(mount.path), env=mount.env)
    (dead,) = [
        f
        for f in findings
        if f["found"] == f"{mount.path}: a dead mount" and f["check"] == "leftovers"
    ]
    assert f"ckptfs mount {mount.path}" in dead["advice"]

    mount.cli("umount", str(mount.path))
    _, findings = doctor_command(env=mount.env)
    (kept,) = [f for f in findings if f["check"] == "leftovers" and mount.name in f["advice"]]
    assert "not mounted, but its files still use" in kept["found"]
    assert f"ckptfs umount {mount.name} --discard" in kept["advice"]


def test_files_of_another_filesystem_are_noticed(monkeypatch) -> None:
    monkeypatch.setattr(command, "_is_user", lambda: False)
    assert "not empty" in str(check_mountpoint("/proc"))
