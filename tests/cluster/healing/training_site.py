"""A site with the job that uses torch, and the watcher."""

from pathlib import Path

from tests.cluster.healing import calls, probes, training
from tests.cluster.healing.job import Job
from tests.cluster.healing.promises import Promises
from tests.cluster.healing.site import Site
from tests.cluster.healing.watcher import Watcher


class TrainingSite(Site):
    def __init__(self, seed: int, logs: Path) -> None:
        calls.preload(training, probes)
        super().__init__(seed, logs)
        self.promises = Promises()
        self.job = Job(
            self.machines, self.promises, self.scratch, logs, follows_pointer=seed % 2 == 0
        )
        self._watcher = Watcher(self.machines, self.job, self.promises, logs / "probes.log")

    def tick(self) -> None:
        self.job.tick()
        self._watcher.tick()
        super().tick()
