"""Fetches a lost node's part of the newest checkpoint to the node that replaces it, before the job asks for it.

Invariants:
- Only a new arena does this, and only shortly after its start. Without a vacancy it fetches nothing.
- A file is fetched only if it fits into the free memory. The copies are cached files like those that were read.
- A failure is only logged: the job then reads the file as usual.
"""

import logging
import time

import trio

from fs.cache.manager import CacheManager
from fs.cache.prefetch import Prefetcher
from fs.errors import CkptfsError, FsError
from fs.threads import for_each
from replicator.cluster.etcd import EtcdError, Kv, follow
from replicator.cluster.names.cluster_metadata import ClusterMetadata
from replicator.saves.cluster.keys import VACANCY_NEWS
from replicator.saves.cluster.vacancies import Vacancies, Vacancy

log = logging.getLogger("ckptfs.keeper")

FILES_AT_ONCE = 4
# The lease of the lost node must end. If it was the elected node, its successor waits for another lease.
WAIT_LEASES, WAIT_MARGIN_S = 3, 10.0


class Replacement:
    """Takes a vacancy and fetches its files. *share*: part of the arena to keep free."""

    def __init__(
        self, metadata: ClusterMetadata, cache: CacheManager, *, share: float, lease_s: float
    ) -> None:
        self._metadata = metadata
        self._prefetcher = Prefetcher(metadata.catalog, metadata.open_files, cache, share)
        self._wait_s = WAIT_LEASES * lease_s + WAIT_MARGIN_S
        self._started_ns = time.time_ns()
        self._vacancies = Vacancies(metadata.etcd)

    async def run(self) -> None:
        """Returns when the files are fetched, or when it is clear that this node replaces none."""
        deadline_s = trio.current_time() + self._wait_s
        vacancy = await self._wait_for_vacancy(deadline_s, is_any=True)
        if vacancy is not None and vacancy.node != self._metadata.me.name:
            await self._fetch_all(vacancy)
            # the keeper may not have recorded the vacancy of this node's own name yet
            vacancy = await self._wait_for_vacancy(deadline_s, is_any=False)
        if vacancy is not None:
            await self._fetch_all(vacancy)

    async def _fetch_all(self, vacancy: Vacancy) -> None:
        fetched: list[int] = []

        async def fetch(file: tuple[str, int]) -> None:
            try:
                attr = await self._prefetcher.look_up(file[0])
                if (
                    attr is not None
                    and attr.version == file[1]
                    and await self._prefetcher.fetch_whole(attr)
                ):
                    fetched.append(attr.size)
            except (FsError, CkptfsError) as error:
                log.info("cannot fetch %s in advance: %s", file[0], error)

        await for_each(vacancy.files, fetch, FILES_AT_ONCE)
        log.info(
            "replacing node %s: fetched %d of its %d checkpoint files in advance (%d MiB)",
            vacancy.node, len(fetched), len(vacancy.files), sum(fetched) >> 20,
        )  # fmt: skip

    async def _wait_for_vacancy(self, deadline_s: float, *, is_any: bool) -> Vacancy | None:
        """Takes the vacancy of this node's name or, with *is_any*, another one."""
        vacancy, news = None, trio.Event()

        async def on_news(kvs: list[Kv], snapshot_revision: int) -> None:
            if any(kv.value is not None for kv in kvs):
                news.set()

        async with trio.open_nursery() as nursery:
            nursery.cancel_scope.deadline = deadline_s
            nursery.start_soon(follow, self._metadata.etcd, VACANCY_NEWS, on_news)
            while vacancy is None:
                await news.wait()
                news = trio.Event()
                try:
                    vacancy = await self._vacancies.take(self._metadata.me.name)
                    if vacancy is None and is_any:
                        vacancy = await self._vacancies.take_any(self._started_ns)
                except EtcdError as error:
                    log.debug("cannot look for a node to replace: %s", error)
            nursery.cancel_scope.cancel()
        return vacancy
