"""Optional work runs only while the cores of the mount are idle, and its quota is not used up."""

import os
from types import SimpleNamespace

from mount.system import cores


def test_cores_are_spare_only_after_a_recent_idle_time(monkeypatch):
    now = SimpleNamespace(s=0.0, ticks=0, throttles=0)
    monkeypatch.setattr(os, "sched_getaffinity", lambda pid: {0, 1})
    monkeypatch.setattr(cores, "usable_cores", lambda: 1)
    monkeypatch.setattr(cores, "time", SimpleNamespace(monotonic=lambda: now.s))
    monkeypatch.setattr(cores, "read_cgroup_files", lambda *_: [f"nr_throttled {now.throttles}"])
    lines = "cpu 0 0 0 {0} 0", "cpu0 0 0 0 {0} 0", "cpu1 0 0 0 {0} 0", "cpu2 0 0 0 {0} 0"
    monkeypatch.setattr(
        cores, "_read_cpu_times", lambda: [line.format(now.ticks) for line in lines]
    )
    spare = cores.SpareCores()

    def after(idle_cores, passed_s=1, throttles=0):
        now.s += passed_s
        now.ticks += round(idle_cores / 2 * passed_s * os.sysconf("SC_CLK_TCK"))
        now.throttles += throttles
        return spare.exist()

    assert list(map(after, (2, 1, 1.6, 1, 0.2, 1, 2))) == [
        False,
        False,
        True,
        True,
        False,
        False,
        True,
    ]
    assert not after(2, throttles=1)
    assert not after(2, passed_s=60)
    assert after(2)
