"""The CPU time of each party of a race."""

import contextlib
import os
import time
from pathlib import Path

IDLE_CORES, MAX_LOOKS = 0.3, 10


def cpu_s(pids):
    """Returns the CPU time that some processes have used."""
    total_s = 0.0
    for pid in pids:
        with contextlib.suppress(OSError):
            total_s += time.clock_gettime((~pid << 3) | 2)  # see clock_getcpuclockid(3)
    return total_s


def _named(pids, prefixes):
    names = {}
    for pid in pids:
        with contextlib.suppress(OSError):
            names[pid] = Path(f"/proc/{pid}/comm").read_text()
    return [pid for pid, name in names.items() if name.startswith(prefixes)]


def children_named(*prefixes):
    children = Path(f"/proc/self/task/{os.getpid()}/children").read_text().split()
    return _named(map(int, children), prefixes)


def parties(system, job):
    """Returns the processes of each party."""
    trainers = job.pids(system)
    daemons = {pid for each in system.machines for pid in each.pids()} - trainers
    # `ckptfs run` starts its own etcd
    server = system.metadata_server
    metadata = {*(_named(daemons, server) or children_named(server))} if server else set()
    writers = (system.writer.pids() & daemons) - metadata
    return {
        "the job": trainers,
        "the writing node": writers,
        "other nodes": daemons - writers - metadata,
        "etcd or Redis": metadata,
        "the store": children_named("ceph", "radosgw"),
    }


@contextlib.contextmanager
def counting(system, job):
    """Fills a dictionary with the CPU seconds that each party has used during the block."""
    before = {pid: cpu_s([pid]) for pids in parties(system, job).values() for pid in pids}
    yield (used_s := {})
    for party, pids in parties(system, job).items():
        used_s[party] = sum(cpu_s([pid]) - before.get(pid, 0.0) for pid in pids)


def settle(look_s=0.3):
    """Waits until the machine is nearly idle, so that no system pays for the deletions of another."""

    def idle_s():
        return float(Path("/proc/uptime").read_text().split()[1])

    for _ in range(MAX_LOOKS):
        before_s = idle_s()
        time.sleep(look_s)
        if idle_s() - before_s > (os.cpu_count() - IDLE_CORES) * look_s:
            return
