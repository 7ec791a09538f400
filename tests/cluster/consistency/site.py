"""A site whose machines run the clients and the job. It restarts them, and collects their history."""

import itertools
import logging
import time
from collections.abc import Callable, Sequence
from pathlib import Path

from tests.cluster.consistency import clients, etcd, ranks
from tests.cluster.consistency.checker import WRITES
from tests.cluster.consistency.history import History, Operation, Recorder, read_operations
from tests.cluster.healing import calls
from tests.cluster.healing.calls import Call
from tests.cluster.healing.layout import RUN, name_of
from tests.cluster.healing.machine import Machine
from tests.cluster.healing.machines import PLACES
from tests.cluster.healing.site import Site

RESTART_S = 0.5
MEMBERS = 3
log = logging.getLogger(__name__)


def node_of(machine: Machine) -> str:
    """Returns the name of one boot in the history, which is also that of its log."""
    return machine.log.stem


class ClientSite(Site):
    """*client_places*, *job_places*: where programs are started. *step_s*: the pause between the job's saves."""

    def __init__(self, seed: int, logs: Path) -> None:
        calls.preload(clients, ranks, etcd)
        super().__init__(seed, logs)
        self.history = History()
        self.client_places: Sequence[int] = ()
        self.job_places: Sequence[int] = ()
        self.step_s = 1.5
        self._path, self._offset = logs / "history.jsonl", 0
        self._numbers = itertools.count(1)
        self._record = Recorder(self._path, 0, "bucket").record
        self._clients: dict[tuple[str, Callable], Call] = {}
        self._ranks: list[Call] = []
        self._restart_s = 0.0
        self._etcd: object = None
        self.replaced_s = 0.0  # when the store was last seen to name a new etcd

    def tick(self) -> None:
        super().tick()
        generation = (self.owner.get("cluster") or {}).get("generation", {})
        if generation.get("is_ready", True) and self._etcd != (self.owner.get("id"), generation):
            self._etcd, self.replaced_s = (self.owner.get("id"), generation), time.monotonic()
        if time.monotonic() > self._restart_s:
            self._restart_s = time.monotonic() + RESTART_S
            self._restart_clients()
            self._restart_job()
        operations, self._offset = read_operations(self._path, self._offset)
        self.history.operations.update((one.number, one) for one in operations)

    def start(self, places: Sequence[int] = PLACES) -> None:
        """Starts the programs, once all machines have mounted."""
        self.wait(lambda: all(map(self._is_usable, PLACES)), "a mount on each machine")
        call = self.call(self.machines[0], clients.make_directories)
        assert self.values([call]) == [True], call.error
        self.client_places = self.job_places = places

    def stop(self) -> None:
        self.client_places = self.job_places = ()
        programs = [*self._clients.values(), *self._ranks]
        for program in programs:
            if not program.has_ended():
                program.kill()
        self.wait(lambda: all(map(Call.has_ended, programs)), "the end of all programs")

    def kill_job(self) -> None:
        for rank in self._ranks:
            if not rank.has_ended():
                rank.kill()

    def since(self, since_s: float) -> list[Operation]:
        """Returns the operations that have begun since then, the newest first."""
        newest_first = reversed(self.history.operations.values())
        return list(itertools.takewhile(lambda one: one.began_s > since_s, newest_first))

    def await_roles(self) -> list[str]:
        """Waits until etcd has all its members and a leader. Returns the role of each place."""

        def ask() -> list[str] | None:
            roles = self.values([self.call(machine, etcd.role) for machine in self.machines])
            if roles.count(etcd.LEADER) == 1 and roles.count(etcd.FOLLOWER) == MEMBERS - 1:
                return [role or etcd.NO_MEMBER for role in roles]
            log.debug("roles in etcd: %s", roles)
            return self.sleep(RESTART_S)

        return self.wait(ask, "three members of etcd")

    def look_at_bucket(self) -> None:
        """Notes the operations whose effects the bucket has, and how whole its newest save is."""
        step = self.bucket.latest_step()
        keys = set(self.bucket.keys())
        if step and step == self.bucket.latest_step():
            shards = sum(key.startswith(f"{RUN.name}/{name_of(step)}/rank_") for key in keys)
            with self._record("stored save", RUN.name, (step, shards)):
                pass
        files = *clients.LOGS, clients.OVERWRITTEN, clients.REPLACED
        contents = {n for name in files for n in clients.numbers_in(self.bucket.read(name) or b"")}
        now_s = time.monotonic()
        for one in self.history.operations.values():
            if one.kind in ("append", "locked append", *WRITES):
                is_stored = one.number in contents
            elif one.kind == "rename":
                is_stored = one.value in keys and one.name not in keys
            else:
                is_stored = one.kind in ("create", "pointer") and one.name in keys
            if is_stored and one.is_ok:
                self.history.stored.setdefault(one.number, now_s)

    def _restart_clients(self) -> None:
        self._clients = {key: call for key, call in self._clients.items() if not call.has_ended()}
        for place in filter(self._is_usable, self.client_places):
            machine = self.machines[place]
            for program in clients.PROGRAMS:
                if (key := (node_of(machine), program)) not in self._clients:
                    identity = *self._new_identity(place), place
                    self._clients[key] = self.call(machine, clients.run, program, *identity)

    def _restart_job(self) -> None:
        ended = [rank for rank in self._ranks if rank.has_ended()]
        if len(ended) < len(self._ranks):
            if ended:
                self.kill_job()
        elif self.job_places and all(map(self._is_usable, self.job_places)):
            log.debug("the job starts, after %s", [rank.error for rank in ended])
            meeting = self.scratch / f"meeting-{next(self._numbers)}"
            meeting.mkdir()
            attempt = ranks.Attempt(meeting, len(self.job_places), self.step_s)
            self._ranks = [
                self.call(self.machines[one], ranks.train, attempt, rank, *self._new_identity(one))
                for rank, one in enumerate(self.job_places)
            ]

    def _is_usable(self, place: int) -> bool:
        return self.machines[place].runs and self.machines[place].has_mount()

    def _new_identity(self, place: int) -> tuple[Path, int, str]:
        return self._path, next(self._numbers), node_of(self.machines[place])
