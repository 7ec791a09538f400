"""Chooses where the nodes of a step meet: in the store, in the home directory, or a single node in its memory."""

import os
from collections.abc import Callable

from fs.storage.base import ObjectStore
from fs.storage.boards import board_in_home, board_in_store
from mount.config.settings import Settings
from mount.console.output import say_warnings
from mount.run.meeting.meeting import Meeting, gather
from mount.run.node.job_mark import own_node
from mount.run.scheduler.step import JobStep, find_tasks, lone_step


def meet(
    step: JobStep,
    settings: Settings,
    store: ObjectStore | None,
    had_cluster: Callable[[], bool],
    runs_bare: Callable[[], bool],
    look: Callable[[], None],
) -> Meeting:
    """Waits for the other nodes, if there are any. Raises CkptfsError.

    *store*: if the job writes to it. *had_cluster*: tells whether several nodes have used it before.
    *runs_bare*: tells whether other nodes of this job run without a mount. *look*: see `gather`.
    """
    boards = [board_in_store(store, settings.store_directory)] if store else []
    # The nodes of a Slurm step need no common store. But tasks with a store each must not mix them.
    if step.step and not (store and find_tasks(os.environ).size > 1):
        boards.append(board_in_home(step.key))
    if step.most_nodes == 1 or settings.read_only or not boards:
        return _meet_alone()
    # pods start minutes apart
    is_pod = "KUBERNETES_SERVICE_HOST" in os.environ
    may_be_late = step.may_be_alone and (is_pod or had_cluster())
    # elsewhere, the other nodes may still be in the script's previous command
    has_begun = runs_bare if step.takes_latecomers and (is_pod or step.elastic_nodes) else None
    meeting = gather(step, boards, may_be_late=may_be_late, has_begun=has_begun, look=look)
    if meeting is not None:
        return meeting
    if runs_bare():
        return _meet_alone()
    remedy = (
        f"pass --nodes 1 if each node has its own store, or --nodes {step.nodes} to wait for all"
    )
    say_warnings(
        [f"{settings.durable}: no other node has come, so this one mounts alone; {remedy}"]
    )
    return _meet_alone()


def _meet_alone() -> Meeting:
    meeting = gather(lone_step("alone"), [_MemoryBoard()])
    assert meeting is not None
    meeting.rename({meeting.node: own_node()})  # a hello cannot carry every name of a host
    return meeting


class _MemoryBoard:
    """A board that only this process reads, so that a single node writes no notes into the store."""

    place = "memory"
    is_private = True

    def __init__(self) -> None:
        self._texts: dict[str, str] = {}

    def names(self) -> set[str]:
        return set(self._texts)

    def read(self, name: str) -> str:
        return self._texts[name]

    def write(self, name: str, text: str = "") -> None:
        self._texts[name] = text

    def remove(self, name: str) -> None:
        self._texts.pop(name, None)

    def close(self) -> None:
        pass
