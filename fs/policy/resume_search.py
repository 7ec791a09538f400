"""Searches a store for the checkpoint from which a job will probably resume.

Invariants:
- The answer is a guess, and only decides what is prefetched.
- It judges the files that the store has now. The newest manifest only says where to look first, and explains names.
- It reads the store itself, so the mount imports no directory that the job does not use.
- Its calls and names are bounded, however large the store is. It lists no directory of another node's rank.
"""

import contextlib
import functools
import itertools
from collections.abc import Callable, Collection, Iterable, Iterator
from typing import NamedTuple

from fs.checkpoints.completeness import has_final_marker, objection, role_of
from fs.checkpoints.frameworks import SIGNS
from fs.checkpoints.kinds import LOG, WEIGHTS, kind_of
from fs.checkpoints.names import (
    Group,
    Lessons,
    guess,
    is_staged,
    jobs_in,
    recognise,
    series_by_stem,
)
from fs.checkpoints.pointers import MAX_TRACKER_BYTES, earlier_save
from fs.checkpoints.shares import (
    Share,
    by_role,
    in_order,
    is_part,
    is_spare,
    is_state,
    may_be_export,
    name_of,
    share_of,
)
from fs.checkpoints.vocabulary import is_tracker
from fs.policy.rules import Policy
from fs.storage.base import (
    MANIFESTS,
    ObjectMissing,
    ObjectStore,
    StoreRefused,
    TransferDamaged,
    as_directory,
)
from fs.storage.manifests import Manifest, read_record
from fs.storage.object_metadata import parse_metadata

LARGE_BYTES = 1 << 20  # a smaller file costs its reader one request, with or without a prefetch
MAX_CALLS = 300  # then the search begins no further directory
NAMES_PER_CALL = 25  # they count as one
RUN_NAMES, SAVE_NAMES = 2000, 20_000  # in one directory
SAVE_DIRECTORIES = 64
SAMPLES = 16  # of the entries of a directory, whose sizes and times are read
TRIED_SAVES = 3  # of a series
SAME_SAVE_NS = 600 * 10**9
_NO_RUNS = "wandb", "__pycache__", "site-packages", "node_modules", "venv"


class StoredSave(NamedTuple):
    """One node's *share* of a save, which consists of the files and directories in *entries*."""

    entries: tuple[str, ...]
    saved_ns: int
    share: Share
    is_export: bool = False

    @property
    def key(self) -> str:
        return self.entries[0]

    def has(self, key: str) -> bool:
        return key.startswith(self.entries)

    def is_other_step(self, key: str) -> bool:
        """Returns whether a file belongs to another save of the same series: step_1/a.pt, but not base/a.pt."""
        ours, other = recognise(self.key), recognise(key)
        if ours is None or other is None or self.has(key):
            return False
        return other.series == ours.series and other.numbers != ours.numbers


class ResumeSearch:
    """One search for the node at *position* among *nodes*. All methods block, and raise StoreError.

    *names*: those in the job's command. *is_shown* returns whether the mount has a key: a recovery may have moved it.
    *before_call* can end the search with an exception.
    """

    def __init__(
        self,
        store: ObjectStore,
        policy: Policy,
        names: Collection[str],
        position: int,
        nodes: int,
        *,
        is_shown: Callable[[str], bool],
        before_call: Callable[[], None],
    ) -> None:
        self._store = store
        self._directory = as_directory(store)
        self._policy = policy
        self._names = set(names)
        self._deal = functools.partial(share_of, position=position, nodes=nodes)
        self._is_shown = is_shown
        self._before_call = before_call
        self._lessons = Lessons()
        # the files of the newest manifest, and all directories above them
        self._recorded: set[str] = set()
        self._dealt: tuple[str, ...] = ()  # directories that only this node reads
        self._listings: dict[str, list[str]] = {}
        self._stats: dict[str, tuple[int, int]] = {}
        self._calls = 0

    def find(self) -> StoredSave | None:
        """Returns the newest whole save with a large file. Entries that the command names hide those beside them."""
        self._read_manifest()
        return self._newest_in("", MAX_CALLS)

    # the choice

    def _newest_in(self, prefix: str, until_calls: float) -> StoredSave | None:
        if self._calls > until_calls and prefix not in self._recorded:
            return None
        keys = self._list(prefix, RUN_NAMES)
        if any(SIGNS.fullmatch(name_of(key)) for key in keys) and not self._groups(keys):
            return self._whole_save([prefix])  # DCP or Orbax under a name of any kind
        if len(keys) >= RUN_NAMES:  # a data set, unless a job has saved there
            keys = sorted(key for key in self._recorded if key.rstrip("/") == prefix + name_of(key))
        keys = [key for key in self._with_parts(keys) if not _is_skipped(key)]
        groups = self._groups(keys)

        # --output_dir runs/b, or --resume step_100
        named = [key for key in keys if name_of(key) in self._names]
        if save := self._newest_of(named, groups, self._halfway(until_calls)):
            if is_spare(save.key) or not save.is_export:
                return save
            # a requeued job still names its initial weights, but resumes from a later step
            later = self._newest_of(list(groups), groups, until_calls)
            return later if later and later.saved_ns > save.saved_ns + SAME_SAVE_NS else save
        return self._newest_of([key for key in keys if not is_spare(key)], groups, until_calls)

    def _newest_of(
        self, keys: list[str], groups: dict[str, Group], until_calls: float
    ) -> StoredSave | None:
        numbered = {key: groups[key] for key in keys if key in groups}
        files = [key for key in keys if key not in groups and not key.endswith("/")]
        fixed = self._fixed_save(files)
        saves = [fixed, *self._numbered_saves(numbered, files, until_calls)]
        directories = [key for key in keys if key not in groups and key.endswith("/")]
        for key in self._likeliest(directories, self._halfway(until_calls)):
            limit = until_calls if len(directories) == 1 else self._halfway(until_calls)
            saves.append(self._newest_in(key, limit))

        def lateness(save: StoredSave) -> int:
            # last.ckpt wins against its twin epoch=3.ckpt, whichever was written first
            return save.saved_ns + SAME_SAVE_NS * (save is fixed and is_tracker(save.key))

        return max(filter(None, saves), key=lateness, default=None)

    def _halfway(self, until_calls: float) -> float:
        """Returns the limit for one part of a search, so that a data set leaves calls for the run beside it."""
        return (self._calls + until_calls) / 2

    def _likeliest(self, directories: list[str], until_calls: float) -> list[str]:
        """Returns the directories to search, in order."""
        directories = in_order(directories)[::-1]
        directories.sort(key=lambda key: (key not in self._recorded, not is_state(key)))
        del directories[max(TRIED_SAVES, int(until_calls - self._calls)) :]
        if self._directory is not None and len(directories) > TRIED_SAVES:
            directories.sort(key=lambda key: (key not in self._recorded, -self._stat(key)[1]))
        return directories[:SAMPLES]

    def _fixed_save(self, files: list[str]) -> StoredSave | None:
        """Returns the files of a directory that were saved last: model.pt and optim.pt, but not an old init.pt."""
        roles = by_role(key for key in files if key in self._recorded or is_state(key))
        roles.sort(key=lambda alike: (not is_tracker(alike[0]), kind_of(alike[0]) is not WEIGHTS))
        times = [(self._saved_ns(alike), alike) for alike in roles[:SAMPLES]]
        since_ns = max([1, *(saved_ns - SAME_SAVE_NS for saved_ns, _ in times)])
        keys = [key for saved_ns, alike in times if saved_ns >= since_ns for key in alike]
        save = self._whole_save(keys, beside=files)
        if save is not None and all(map(may_be_export, keys)):
            # its checkpoint came just before
            return save._replace(saved_ns=save.saved_ns - SAME_SAVE_NS, is_export=True)
        return save

    def _numbered_saves(
        self, groups: dict[str, Group], files: list[str], until_calls: float
    ) -> Iterator[StoredSave | None]:
        """Yields the newest whole save of each series. *files*: those beside them."""
        steps: dict[object, list[str]] = {}  # model/step_5 and optim/step_5 are one save
        series: dict[str, dict[tuple[int, ...], list[str]]] = {}
        for key, group in groups.items():
            entries = steps.setdefault((group.numbers, *jobs_in(name_of(key))), [])
            entries.append(key)
            series.setdefault(group.series, {})[group.numbers] = entries
        pointers = [key for key in files if series and is_tracker(key)][:TRIED_SAVES]
        trackers = {key: self._read_text(key) for key in pointers}

        for saves in itertools.islice(series.values(), SAMPLES):
            ordered = [saves[numbers] for numbers in sorted(saves, reverse=True)]
            # a job writes `latest` after its save, and a user may point it at an older one
            reached = (
                (entries, before)
                for entries, before in itertools.pairwise([*ordered, []])
                if not any(
                    earlier_save(key, text, groups[entries[0]]) for key, text in trackers.items()
                )
            )
            for entries, before in itertools.islice(reached, TRIED_SAVES):
                if self._is_run(entries[0]):
                    yield self._newest_in(entries[0], until_calls)
                elif not self._lacks_files(entries, before) and (save := self._whole_save(entries)):
                    yield save
                    break
            if self._calls > until_calls:
                return

    def _is_run(self, key: str) -> bool:
        """Returns whether a directory is only named like a checkpoint, as in ckpt_7b/step_100."""
        for below in self._opened([key])[:SAMPLES]:
            self._lessons.learn(below)
        return key.removesuffix("/") in self._lessons.runs

    def _lacks_files(self, entries: list[str], before: list[str]) -> bool:
        """Returns whether a save that nothing confirms has fewer weights than the one *before*."""
        keys = self._opened(entries)
        if entries[0] in self._recorded or has_final_marker(keys):
            return False
        roles = set(map(role_of, keys))  # only some saves have an export, such as ema.pt
        usual = (
            key for key in self._opened(before) if role_of(key) in roles or not may_be_export(key)
        )
        return [*map(kind_of, keys)].count(WEIGHTS) < [*map(kind_of, usual)].count(WEIGHTS)

    def _whole_save(self, entries: list[str], beside: Iterable[str] = ()) -> StoredSave | None:
        """Returns the save that consists of some files and trees, unless it is unfinished, small or set aside."""
        share, seen, listings = Share([], []), [*beside], [entries]
        for keys in listings:
            seen += keys
            for found, wanted in zip(self._share_of(keys), share, strict=True):
                for key in found:
                    if key and not key.endswith("/"):
                        wanted.extend([] if kind_of(key) is LOG else [key])
                    elif len(listings) <= SAVE_DIRECTORIES and not _is_skipped(key):
                        listings.append(self._list(key, SAVE_NAMES))
        if objection(seen) or not (saved_ns := self._saved_ns(itertools.chain(*listings))):
            return None
        return (
            StoredSave(tuple(entries), saved_ns, share)
            if not entries[0] or self._is_shown(entries[0])
            else None
        )

    def _saved_ns(self, keys: Iterable[str]) -> int:
        """Returns the time of a large file among some keys, or 0."""
        roles = by_role(key for key in keys if key and not key.endswith("/"))
        roles.sort(key=lambda alike: kind_of(alike[0]) is not WEIGHTS)
        samples = [key for turn in itertools.zip_longest(*roles[:SAMPLES]) for key in turn if key]
        stats = map(self._stat, samples[:SAMPLES])
        return next((max(1, mtime_ns) for size, mtime_ns in stats if size >= LARGE_BYTES), 0)

    # names

    def _groups(self, keys: list[str]) -> dict[str, Group]:
        """Returns the keys that are numbered checkpoints, or parts of them."""
        groups: dict[str, Group] = {}
        unknown: dict[str, dict[str, Group]] = {}
        for key in keys:
            group = recognise(key, self._policy.rule_for(key).pattern, self._lessons)
            if group is not None and group.entry == key.removesuffix("/"):
                groups[key] = group
            elif is_state(key) and (group := guess(name_of(key))) and not key.endswith("/"):
                unknown.setdefault(group.series, {})[key] = group
        for alike in itertools.islice(unknown.values(), SAMPLES):
            # G_500.pth and G_1000.pth count steps. state_0.pt and state_1.pt of one time count ranks.
            numbers, ordered = {group.numbers for group in alike.values()}, in_order(alike)
            is_dense = numbers == {(rank,) for rank in range(len(numbers))}
            if (
                not is_dense
                or self._stat(ordered[-1])[1] - self._stat(ordered[0])[1] > SAME_SAVE_NS
            ):
                groups |= alike
        return groups

    def _share_of(self, keys: list[str]) -> Share:
        share = self._deal(key for key in keys if not key.startswith(self._dealt))
        below = in_order(key for key in keys if key.startswith(self._dealt))
        self._dealt += tuple(key for key in share.own if key.endswith("/"))
        return Share(share.own + below, share.common)

    def _with_parts(self, keys: list[str]) -> list[str]:
        """Replaces directories such as rank_3/ and optimizer/ by this node's entries in them."""
        own, common = self._share_of(list(filter(is_part, keys)))
        below = self._opened((own + common)[:SAVE_DIRECTORIES])
        return [key for key in keys if not is_part(key)] + below[:SAVE_NAMES]

    def _opened(self, entries: list[str]) -> list[str]:
        """Replaces the first directories by their entries."""
        directories = [key for key in entries if key.endswith("/")][:SAVE_DIRECTORIES]
        below = [key for directory in directories for key in self._list(directory, SAVE_NAMES)]
        return [key for key in entries if not key.endswith("/")] + below

    # the store

    @contextlib.contextmanager
    def _call(self) -> Iterator[None]:
        """Surrounds a call to the store. A private or deleted entry does not end the search."""
        self._before_call()
        self._calls += 1
        with contextlib.suppress(ObjectMissing, StoreRefused, TransferDamaged):
            yield

    def _read_manifest(self) -> None:
        with self._call():
            listed = self._store.list(f"{MANIFESTS}series/").objects
            times = {each.key: each.modified_ns for each in listed if each.key.endswith(".json")}
            newest = max(times, key=times.__getitem__, default="")
            if newest and (manifest := read_record(self._store, newest, Manifest)):
                self._lessons.learned = series_by_stem(manifest.rotated)
                self._lessons.rewritten = set(manifest.rewritten)
                for file in manifest.files:
                    above = itertools.accumulate(f"{name}/" for name in file.path.split("/")[:-1])
                    self._recorded.update([file.path, *above])

    def _list(self, prefix: str, limit: int) -> list[str]:
        """Returns up to *limit* keys in a directory."""
        keys = self._listings.get(prefix)
        if keys is None or len(keys) == RUN_NAMES < limit:
            keys = []
            with self._call():
                keys = list(itertools.islice(self._read_keys(prefix, limit), limit))
            self._listings[prefix] = keys
            self._calls += len(keys) // NAMES_PER_CALL
        return keys

    def _read_keys(self, prefix: str, limit: int) -> Iterator[str]:
        if self._directory is not None:  # its `list` would open each file
            yield from self._directory.readable_keys_in(prefix, limit)
            return
        token: str | None = ""
        while token is not None:
            page = self._store.list(prefix, token=token or None)
            self._stats |= {
                each.key: (each.size, 0) for each in page.objects if each.size < LARGE_BYTES
            }
            yield from (each.key for each in page.objects if each.key != prefix)
            yield from page.prefixes
            token = page.next_token

    def _stat(self, key: str) -> tuple[int, int]:
        """Returns the size of an entry, and the time of a directory or a large file. Zeros: it cannot be read."""
        if key not in self._stats:
            self._stats[key] = 0, 0
            with self._call():
                if self._directory is None:
                    info = self._store.head(key)
                    mtime_ns = parse_metadata(info.meta, info.size).mtime_ns
                    self._stats[key] = info.size, mtime_ns or info.modified_ns
                elif status := self._directory.status(key):
                    self._stats[key] = status.st_size, status.st_mtime_ns
        return self._stats[key]

    def _read_text(self, key: str) -> str:
        if 0 < self._stat(key)[0] <= MAX_TRACKER_BYTES:
            with self._call():
                return self._store.read(key, MAX_TRACKER_BYTES)[0].decode(errors="replace")
        return ""


def _is_skipped(key: str) -> bool:
    is_foreign = key.endswith("/") and (name_of(key).startswith(".") or name_of(key) in _NO_RUNS)
    return is_foreign or is_staged(key)
