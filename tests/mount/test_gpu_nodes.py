"""What differs on nodes with GPUs, with the files that their documentation describes. No GPU takes part."""

from pathlib import Path

import pytest

from mount.doctor.command import check_logout
from mount.run.node import namespace_view
from mount.system import logind, memory, namespaces, nvidia, run_dir

GIB = 1 << 30
USER = 4002
BASE = Path(f"/dev/shm/ckptfs-{USER}")


def describe_memory(monkeypatch, total, available, with_cpus, nodes):
    """*nodes*: total, free and cached memory by number. All sizes are in GiB."""
    files = {
        "/proc/meminfo": f"MemTotal: {total << 20} kB\nMemAvailable: {available << 20} kB\n",
        f"{memory.NUMA}/has_cpu": f"{with_cpus}\n",
        f"{memory.NUMA}/has_memory": ",".join(map(str, nodes)) + "\n",
    }
    for number, sizes in nodes.items():
        fields = zip(("MemTotal", "MemFree", "Inactive(file)"), sizes, strict=True)
        lines = [f"Node {number} {name}:   {size << 20} kB\n" for name, size in fields]
        files[f"{memory.NUMA}/node{number}/meminfo"] = "".join(["\n", *lines])
    monkeypatch.setattr(memory, "_read", lambda path: files.get(path, ""))


@pytest.mark.parametrize(
    ("machine", "expected"),
    [
        ((576, 490, "0", {0: (480, 300, 110), 1: (96, 80, 6)}), (480, 404)),  # GH200
        (
            (
                840,
                700,
                "0-1",
                {0: (240, 200, 0), 1: (240, 200, 0), 2: (180, 180, 0), 10: (180, 130, 0)},
            ),
            (480, 390),
        ),
        ((576, 90, "0", {0: (480, 0, 0), 1: (96, 96, 0)}), (480, 0)),
        ((512, 400, "0,2-3", {0: (256, 200, 0), 2: (256, 200, 0)}), (512, 400)),
        (
            (100, 60, "0", {0: (480, 300, 0), 1: (96, 96, 0)}),
            (100, 60),
        ),  # lxcfs shows the container's
        ((64, 60, "0", {1: (64, 60, 0)}), (64, 60)),  # all memory is on a node without CPUs
        ((64, 60, "", {}), (64, 60)),  # no NUMA, or no /sys
    ],
)
def test_only_the_memory_of_cpus_counts(monkeypatch, machine, expected):
    describe_memory(monkeypatch, *machine)
    sizes = [size * GIB for size in expected]
    assert [memory.memory_limit_bytes(), memory.available_bytes()] == sizes
    assert memory.total_and_available() == sizes


def create(root, *names, text=""):
    for name in names:
        (root / name).parent.mkdir(parents=True, exist_ok=True)
        (root / name).write_text(text)


@pytest.mark.parametrize(
    ("present", "status", "calls"),
    [
        (["dev/nvidiactl"], 0, ["-u -c=0"]),
        (["dev/nvidiactl", "dev/nvidia-uvm"], 0, ["-u -c=0"]),
        (["dev/nvidiactl", "dev/nvidia-uvm", "sys/module/nvidia_uvm"], 0, []),
        ([], 0, ["-u -c=0", "-c=255 -c=3"]),
        ([], 1, ["-u -c=0"]),
    ],
)
def test_missing_parts_of_the_driver_are_loaded(tmp_path, present, status, calls):
    create(tmp_path, "calls", *present)
    create(
        tmp_path, "proc/driver/nvidia/gpus/0000:01:00.0/information", text="Device Minor: \t 3\n"
    )
    nvidia.load_driver(tmp_path)  # without the helper
    create(
        tmp_path, nvidia.HELPER, text=f'#!/bin/sh\necho "$@" >> {tmp_path}/calls\nexit {status}\n'
    )
    (tmp_path / nvidia.HELPER).chmod(0o755)
    nvidia.load_driver(tmp_path)
    assert (tmp_path / "calls").read_text().splitlines() == calls


@pytest.mark.parametrize(("why", "steps"), [("", []), ("no fusermount3", ["driver", "namespace"])])
def test_driver_is_loaded_before_the_user_namespace(monkeypatch, why, steps):
    done = []
    monkeypatch.setattr(nvidia, "load_driver", lambda: done.append("driver"))
    monkeypatch.setattr(namespaces, "enter", lambda _: done.append("namespace"))
    monkeypatch.setattr(namespaces, "pass_on_mounting", lambda: None)
    monkeypatch.setattr(namespaces, "true_identity", namespaces.own_identity)
    monkeypatch.setattr(namespaces, "why_no_mount", lambda: why)
    view = namespace_view.JobView(None)
    view.prepare_daemons(has_directory=False)
    view.close()
    assert done == steps


@pytest.mark.parametrize(
    ("files", "has_one_user", "is_hidden"),
    [
        ([], True, True),  # Enroot
        ([".singularity.d/runscript"], False, True),  # Apptainer with set-uid
        (["proc/1/comm"], False, True),  # the host's systemd
        ([".dockerenv"], False, False),  # it has its own /dev/shm
        (["run/systemd/system/unit", "proc/1/comm"], True, False),
    ],
)
def test_container_hides_the_setting_for_logouts(
    tmp_path, monkeypatch, files, has_one_user, is_hidden
):
    create(tmp_path, *files, text="systemd\n")
    monkeypatch.setattr(namespaces, "has_one_user", lambda: has_one_user)
    assert logind.is_hidden(BASE, USER, tmp_path) == is_hidden
    assert not logind.is_hidden(BASE, 0, tmp_path)
    assert not logind.is_hidden(Path("/tmp/ckptfs"), USER, tmp_path)


LOGIND, MANAGER = "system.slice/systemd-logind.service", f"user-{USER}.slice/user@{USER}.service"


@pytest.mark.parametrize(
    ("init", "groups", "is_at_risk"),
    [
        ("systemd\n", [LOGIND], True),
        ("systemd\n", [LOGIND, MANAGER], False),
        ("systemd\n", [LOGIND, MANAGER, f"user-{USER}.slice/session-4.scope"], True),
        ("systemd\n", [LOGIND, "user-7.slice/user@7.service"], True),
        ("systemd\n", [], False),
        ("", [], True),  # hidepid
        ("", [MANAGER], False),
        ("tini\n", [], False),
    ],
)
def test_container_needs_a_sign_of_lingering(tmp_path, init, groups, is_at_risk):
    create(tmp_path, "proc/1/comm", text=init)
    for pid, group in enumerate(groups, 2):
        create(tmp_path, f"proc/{pid}/cgroup", text=f"0::/../../{group}\n")
    assert logind.may_have_logouts(USER, tmp_path) == is_at_risk


def test_container_without_that_sign_gets_no_mount(monkeypatch):
    monkeypatch.setattr(logind, "is_hidden", lambda *_: True)
    monkeypatch.setattr(logind, "may_have_logouts", lambda _: True)
    assert "outside of the container" in logind.prevent_deletion(BASE, USER, print)


def test_doctor_says_that_it_cannot_check_logouts(monkeypatch):
    monkeypatch.setattr(namespaces, "true_identity", lambda: namespaces.UserIds(USER, USER))
    monkeypatch.setattr(logind, "deletes_at_logout", lambda *_: False)
    monkeypatch.setattr(logind, "is_hidden", lambda *place: place == (run_dir.base_dir(USER), USER))
    ((level, found),) = [(finding.level, finding.found) for finding in check_logout()]
    assert level == "warn" and "cannot check" in found
