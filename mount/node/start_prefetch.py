"""Prefetches this node's share of the newest checkpoint, while a job that has started cold initialises.

`ckptfs run` asks for it (mount.control.handlers.cold_start). A new mount starts it itself (mount.node.mount_prefetch).

Invariants:
- No call of the job waits for it. It pauses while the job downloads on any node, and cancels its running requests
  if those downloads are no part of the checkpoint. It ends when the job saves, or loads another step.
- Each node fetches the files of its ranks, and a part of those that all may read. Then it gets the other parts from
  their nodes (replicator.replicas.shared_reads). So a wrong share costs only a copy between nodes.
"""

import contextlib
import logging
import math
import stat
from collections.abc import Collection
from typing import TYPE_CHECKING, NamedTuple

import trio

from fs.cache.downloads.partial_file import IDLE_FILES_KEPT
from fs.cache.hedged_request import CHECK_S
from fs.cache.prefetch import BUCKET_BLOCK_S, FileRange, Prefetcher, RequestWindow, part_of
from fs.checkpoints.kinds import LOG, kind_of
from fs.errors import CkptfsError, FsError
from fs.metadata.catalog import Catalog
from fs.policy.resume_search import LARGE_BYTES, ResumeSearch, StoredSave
from fs.storage.base import as_directory
from fs.threads import for_each, run_in_thread
from fs.types import Attr
from mount.node.cache import Cache
from mount.node.core import Core
from mount.node.uploads import Uploads
from replicator.cluster.etcd import EtcdError
from replicator.save_pause import is_named_like_save
from replicator.saves.cluster.prefetch_news import JobUse, PrefetchNews

if TYPE_CHECKING:
    from mount.node.cluster.member import ClusterMember

log = logging.getLogger("ckptfs.fetch")

PAUSE_S = 1.0  # after a download of the job, which may be between two files
START_S = 3600.0  # by then a job has loaded its checkpoint, or needs none


class SharePlace(NamedTuple):
    """The *position* of this node among the *nodes* that share a checkpoint."""

    position: int
    nodes: int


class StartPrefetch:
    """The prefetch of one node. Call its methods within `scope`, which ends when the job no longer needs it."""

    def __init__(
        self,
        core: Core,
        cache: Cache,
        uploads: Uploads,
        cluster: ClusterMember | None,
        catalog: Catalog,
    ) -> None:
        self._core = core
        self._cluster = cluster
        self._store = uploads.transfer.store
        self._is_bucket = as_directory(self._store) is None
        self._fetcher = cache.manager.fetcher
        self._prefetcher = Prefetcher(
            catalog, core.open_files, cache.manager, core.settings.reserve_share()
        )
        self._paused_until_s = -math.inf
        self.scope = trio.move_on_after(START_S)
        self._requests_scope = trio.CancelScope()
        self._is_outdated = trio.Event()

    async def find(self, names: Collection[str], place: SharePlace) -> StoredSave | None:
        """Returns the save from which a job will probably resume, if its command has these *names*."""
        search = ResumeSearch(
            self._store,
            self._core.resources.policy,
            names,
            *place,
            is_shown=lambda key: trio.from_thread.run(self._look_up, key) is not None,
            before_call=trio.from_thread.check_cancelled,
        )
        try:
            return await run_in_thread(search.find, abandon_on_cancel=True)
        except (OSError, CkptfsError) as error:
            log.info("cannot look for a checkpoint to prefetch: %s", error)
            return None

    async def _look_up(self, key: str) -> Attr | None:
        with contextlib.suppress(FsError):
            return await self._prefetcher.look_up(key)
        return None

    # fetching

    async def announce(self) -> None:
        """Tells the brokers which blocks this node has prefetched. A change of the members changes the brokers."""
        if self._cluster is not None:
            await self._prefetcher.announce(self._cluster.replicas.shared_reads)

    async def fetch(self, save: StoredSave, place: SharePlace, is_outdated: trio.Event) -> None:
        """Returns when the share is fetched. Once *is_outdated* is set, it only waits to be cancelled."""
        self._is_outdated = is_outdated
        began_s, before_bytes = trio.current_time(), self._prefetcher.guessed_bytes
        outcome = ""
        try:
            async with trio.open_nursery() as nursery:
                news = None
                if (cluster := self._cluster) is not None:
                    membership = cluster.names.membership
                    news = PrefetchNews(cluster.access.etcd, membership, self._give_way)
                    nursery.start_soon(news.run)
                nursery.start_soon(self._watch_job, save, news)
                fits = await self._fetch(save, place)
                outcome = "done" if fits else "the rest does not fit into memory"
                nursery.cancel_scope.cancel()
        finally:
            if not outcome and is_outdated.is_set():
                outcome = "the nodes have changed"
            log.info(
                "prefetched %d MiB of %s in %.1f s: %s", (self._prefetcher.guessed_bytes - before_bytes) >> 20,
                save.key or ".", trio.current_time() - began_s, outcome or "the job no longer needs the rest",
            )  # fmt: skip

    async def _fetch(self, save: StoredSave, place: SharePlace) -> bool:
        """Returns False if the share does not fit."""
        own = await self._files(save.share.own, IDLE_FILES_KEPT)
        large_count = sum(file.attr.size >= LARGE_BYTES for file in own)
        common = await self._files(save.share.common, IDLE_FILES_KEPT - large_count)
        del own[IDLE_FILES_KEPT - len(common) :]  # small files take no place of a large one
        if self._cluster is not None and len(self._cluster.names.membership.members) < place.nodes:
            with contextlib.suppress(EtcdError):  # all nodes must choose the same brokers
                await self._cluster.names.membership.read()
        wanted = {file.attr.ino for file in own + common}
        if not await self._fetch_ranges(part_of(common, *place) + own, wanted):
            return False
        return place.nodes == 1 or await self._fetch_ranges(common, wanted)

    async def _fetch_ranges(self, ranges: list[FileRange], wanted: Collection[int]) -> bool:
        """Continues with the missing blocks whenever its requests were cancelled. False: they do not fit.

        *wanted*: the inodes of the share. The other files of an earlier share give up their room, one at a time.
        """
        prefetcher, at_once = self._prefetcher, self._core.settings.transfers
        usual_s = BUCKET_BLOCK_S if self._is_bucket else 0.0
        window = RequestWindow(at_once, usual_s)
        while True:
            with trio.CancelScope() as self._requests_scope:
                if await prefetcher.fetch_guess(ranges, window, self._wait_for_turn):
                    return True
                if not await prefetcher.drop_guess_besides(wanted):
                    return False
            if self._requests_scope.cancelled_caught:
                window = RequestWindow(at_once, usual_s)  # the job now shares the link

    async def _files(self, keys: list[str], most: int) -> list[FileRange]:
        """Returns the files that are worth a prefetch, the large ones first."""
        files: dict[str, FileRange] = {}
        # all ranks wait for an index such as .metadata, and a bucket answers late
        least_bytes = 1 if self._is_bucket else LARGE_BYTES

        async def look_up(key: str) -> None:
            attr = await self._look_up(key)
            if attr is not None and stat.S_ISREG(attr.mode) and attr.size >= least_bytes:
                files[key] = FileRange(key, attr, range(attr.size))

        await for_each(keys[: 2 * most], look_up, self._core.settings.transfers)
        ordered = (files[key] for key in keys if key in files)
        return sorted(ordered, key=lambda file: file.attr.size < LARGE_BYTES)[:most]

    # giving way

    def _give_way(self, use: JobUse) -> None:
        self._paused_until_s = trio.current_time() + PAUSE_S
        if use is JobUse.READS_OTHER:
            self._requests_scope.cancel()
        elif use is JobUse.MOVED_ON:
            self.scope.cancel()

    async def _wait_for_turn(self) -> None:
        while trio.current_time() < self._paused_until_s or self._fetcher.demanded():  # noqa: ASYNC110 (no event reports the end of all downloads)
            await trio.sleep(CHECK_S)
        if self._is_outdated.is_set():
            await trio.sleep_forever()

    async def _watch_job(self, save: StoredSave, news: PrefetchNews | None) -> None:
        """Pauses or ends the prefetch of all nodes, as the job's work on this one requires."""
        while True:
            use = self._current_use(save)
            is_due = self._paused_until_s < trio.current_time() + PAUSE_S / 2
            if use is not None and (is_due or use is JobUse.MOVED_ON):
                self._give_way(use)
                if news is not None:
                    # shielded, because this node's prefetch may just have ended
                    with trio.CancelScope(deadline=self._paused_until_s, shield=True):
                        await news.tell(use)
            await trio.sleep(CHECK_S)

    def _current_use(self, save: StoredSave) -> JobUse | None:
        large = (file for file in self._fetcher.demanded() if file.size >= LARGE_BYTES)
        keys = [key for file in large for key in self._core.paths.current_keys(file.ino)]
        if self._has_saved():
            return JobUse.MOVED_ON
        if any(map(save.has, keys)):
            return JobUse.LOADS
        if any(map(save.is_other_step, keys)):
            return JobUse.MOVED_ON
        return JobUse.READS_OTHER if keys else None

    def _has_saved(self) -> bool:
        """Returns whether the job writes a large file of a save, or has done so since the last call."""
        core = self._core
        written = {*core.open_files.writing_inodes(), *core.activity.last_saved}
        core.activity.last_saved.clear()
        large = (
            ino for ino in written if core.open_files.arena.allocated_bytes(ino) >= LARGE_BYTES
        )
        keys = (
            key for ino in large for key in core.paths.current_keys(ino) if kind_of(key) is not LOG
        )
        # tokenizer.model is a vocabulary, which jobs write at their start
        stems = (key.removesuffix(".model") for key in keys)
        return any(map(is_named_like_save, stems))
