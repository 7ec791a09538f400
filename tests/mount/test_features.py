"""The probe of features, and a user's job, on kernels from which seccomp takes single calls."""

import json
import subprocess
import sys

import pytest

from tests.mount.run.node.test_containers import RUN
from tests.mount.run.node.test_containers import account as account
from tests.support import seccomp
from tests.support.harness import REPO_ROOT
from tests.support.workloads import crashing_save

pytestmark = pytest.mark.mount

PROBE = """python3 - <<'END'
import ckptfs, json, sys
sys.path.insert(0, ckptfs.PACKAGES)
from mount.system.features import obstacle
before = open("/proc/self/mountinfo").read()
print(json.dumps([obstacle(True), obstacle(True, has_tasks=True)]))
assert open("/proc/self/mountinfo").read() == before
END"""
CAUSES = {
    "memfd_create": "refuses memfd_create(2)",
    "copy_file_range": "refuses copy_file_range(2)",
    "user_namespaces": "namespaces",
    "mount": "user namespace",
    "new_mounts": "a FUSE mount is refused",
}


def without(*features):
    """Returns the prefix for a line of the account, which cannot read the checkout at its own path."""
    return f"python3 -IS ../source/tests/support/seccomp.py {','.join(features)}"


@pytest.mark.parametrize("feature", CAUSES)
def test_probe_names_the_missing_feature(account, feature):
    (_, cause, remedy), _ = json.loads(account.run(f"{without(feature)} $JOB", PROBE))
    assert CAUSES[feature] in cause and "administrator" in remedy


def test_features_with_a_fallback_are_no_obstacle(account):
    assert json.loads(account.run(f"{without(*seccomp.RHEL_8)} $JOB", PROBE)) == [None, None]


def test_only_tasks_need_open_tree(account):
    alone, (_, cause, _) = json.loads(account.run(f"{without('open_tree')} $JOB", PROBE))
    assert alone is None and "open_tree" in cause


@pytest.mark.long
@pytest.mark.parametrize("feature", CAUSES)
def test_doctor_and_run_name_the_same_cause(account, feature):
    assert CAUSES[feature] in account.run(f"{without(feature)} ckptfs doctor --json", status=1)
    assert CAUSES[feature] in account.run(f"{without(feature)} {RUN} --over . -- true")


@pytest.mark.long
@pytest.mark.parametrize(
    ("feature", "levels"),
    [("new_mounts", "fail"), ("mount_namespaces", "ok warn"), ("user_namespaces", "ok")],
)
def test_root_needs_a_namespace_only_to_cover_the_store(feature, levels):
    program = "from mount.doctor.command import check_privileges as check; print(*(one.level for one in check()))"
    command = [*seccomp.without(feature), sys.executable, "-c", program]
    assert subprocess.check_output(command, cwd=REPO_ROOT, text=True).strip() == levels


def test_doctor_does_not_judge_by_the_version(account):
    line = f"setarch --uname-2.6 {without(*seccomp.RHEL_8)} ckptfs doctor --json"
    kernel = json.loads(account.run(line))["findings"][0]
    assert (kernel["level"], kernel["found"][:9]) == ("ok", "Linux 2.6")


@pytest.mark.long
@pytest.mark.parametrize("features", [*zip(seccomp.RHEL_8), seccomp.RHEL_8], ids="+".join)
def test_crashed_job_resumes_without_a_call(account, features):
    run = f"{without(*features)} {RUN} --over . -- $JOB"
    program = "python3 -I ../source/tests/support/workloads/crashing_save.py"
    assert crashing_save.RESUMED in account.run(run, f"{program} save || {program} load")
    assert crashing_save.RESUMED in account.run(run, f"{program} load")
