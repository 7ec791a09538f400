"""A simulated object store and its uploader (fs.policy.keeping.site.StoreSide), after fs.upload.

Invariants:
- Targets go first. Other closed files follow at once, also those of unfinished saves.
- An object without a file is deleted unless the book spares it. It is looked at again only when the keeper says so.
"""

import copy
import itertools
from collections import defaultdict

import trio

from fs.checkpoints.keeping.records import SeriesRecord, TierRecord, replace
from fs.storage.base import SPARE
from tests.fs.checkpoints.keeping.simulation.world import REQUEST_S, Lane


class Bucket:
    """Gets every *nth* save. *on_request* is called after each change."""

    def __init__(self, world, cluster, bytes_per_s, nth, on_request):
        self.objects, self.manifests = {}, {}
        self._world, self._cluster, self._nth, self._on_request = world, cluster, nth, on_request
        self._lanes = defaultdict(lambda: Lane(world.clock, bytes_per_s))
        self._unfinished, self._spared, self._ids = {}, set(), set()
        self._unknown = set()  # spare keys of an earlier mount, until a manifest names them
        self._book = self._notes = None

    def _changed(self):
        self._ids = {file.id for file in self.objects.values()}
        self._on_request()

    def mount_again(self):
        """Shows the objects as the files of a new cluster, with new inode numbers."""
        world = self._world
        world.files.clear()
        for key, file in self.objects.items():
            self.objects[key] = replace(file, ino=next(world.numbers))
            if not key.startswith(SPARE):
                world.put(self.objects[key])
        self._unknown = self.objects.keys() - world.files.keys()
        self._changed()

    def view(self):
        """Returns the contents by key for a reader that follows the manifests."""
        versions, view = {version for _, version in self._ids}, {}
        for _, safe in sorted(self.manifests.values(), key=lambda each: each[1].saved_ns):
            for file in (*safe.files, *safe.pointers):
                is_stored = file.version in versions or not file.has_bytes
                view[file.key] = self._world.contents[file.version] if is_stored else None
        return view

    # uploading

    def advance(self):
        book = self._world.book
        if book is None or not book.is_open or book.restoring:
            return
        if book is not self._book:
            self._book, self._spared = book, set()
        wanted = {name: {} for name in self._lanes}
        for file in self._waiting():
            size = 0 if self.has(file) else file.size
            wanted.setdefault(file.key.partition("/")[0], {})[replace(file, text=None)] = size
        for lane, uploads in wanted.items():
            if file := self._lanes[lane].advance(uploads):
                self._put(file)
        spared = set(self._spared)
        for key in sorted(self.objects.keys() - self._world.files.keys() - self._unknown):
            if self.objects[key].ino not in spared and not self._stays(key):
                self._world.trace("delete object", key)
                del self.objects[key]
                self._changed()

    def _waiting(self):
        nodes, taken, waiting = self._cluster.reachable().values(), set(), []
        for series in self._book.series.values():
            target = series.record.store.target
            if target is not None and self.can_upload(target):
                files = [each for each in target.files if not self._is_done(each)]
                waiting += files or [each for each in target.pointers if not self._is_done(each)]
                taken |= {each.key for each in (*target.files, *target.pointers)}
        others = [
            file
            for key, file in self._world.files.items()
            if file.version and not self._is_in_place(file)
            if key not in taken and key not in self._cluster.open_files and self._is_chosen(file)
        ]
        waiting += sorted(others, key=lambda file: (not self.has(file), -file.version))
        return [
            file
            for file in waiting
            if not self._is_early_index(file, waiting)
            if not file.has_bytes or self.has(file) or any(node.has(file.id) for node in nodes)
        ]

    def _is_early_index(self, file, waiting):
        """An index follows the files beside it."""
        directory, index, _ = file.key.partition(".metadata")
        beside = (each.key for each in waiting if each.key != file.key)
        keys = itertools.chain(beside, self._cluster.open_files)
        return bool(index) and any(key.startswith(directory) for key in keys)

    def _is_chosen(self, file):
        contents = self._world.contents[file.version]
        if file.key.endswith("/latest"):  # it follows the checkpoint that it names
            part = f"/{contents.start.decode()}/"
            named = [each for key, each in self._world.files.items() if part in key and each.size]
            return bool(named) and all(map(self._is_in_place, named))
        return not contents.step or (contents.step - 1) % self._nth == 0 or self.has(file)

    def _put(self, file):
        self._world.trace("upload", file.key, self._world.contents[file.version])
        before = self.objects.get(file.key)
        if before is not None and self._book.is_kept(before.id):
            self.objects[f"{SPARE}{before.version}"] = before
        self.objects[file.key] = file
        self._spared.discard(file.ino)
        if series := self._book.series_of(file.key):
            self._unfinished[series.record.name] = series.record
        for each in self._book.series.values():
            if each is series or each.record.store.target:
                each.wake()
        self._changed()

    def _stays(self, key):
        file = self.objects[key]
        targets = filter(None, map(self._book.target_of, self._book.series))
        if any(key == pointer.key for target in targets for pointer in target.pointers):
            return True  # StoreTargets.add_to takes its deletion out of the round
        if key.startswith(SPARE):
            stays = self._book.is_kept(file.id) and not self._is_in_place(file)
        elif moved := [each for each in self._world.names_of(file.ino) if each.id == file.id]:
            return not self._is_in_place(moved[0])
        else:
            stays = self._book.spares(key, file.id)
        if stays:
            self._spared.add(file.ino)
        return stays

    def _is_in_place(self, file):
        stored = self.objects.get(file.key)
        return stored is not None and stored.version == file.version and stored.ino == file.ino

    def _is_overtaken(self, file):
        stored, now = self.objects.get(file.key), self._world.find(file.key)
        if stored is None or stored.id == file.id or (now is not None and now.id == file.id):
            return False
        return stored.mtime_ns >= file.mtime_ns

    def _is_done(self, file):
        return self._is_in_place(file) or self._is_overtaken(file)

    # the keeper's view

    async def find_unfinished(self):
        await trio.sleep(REQUEST_S)
        self._learn()
        records = self._unfinished.values()
        return [SeriesRecord(each.name, each.is_fixed, each.homes) for each in records]

    def _learn(self):
        book = self._world.book
        if self._notes is not None:
            book.notes.rotated += {*self._notes.rotated} - {*book.notes.rotated}
            book.notes.rewritten += {*self._notes.rewritten} - {*book.notes.rewritten}
            book.notes.joined |= self._notes.joined
            book.grouping.learn_rotated(book.notes.rotated)

    async def tend(self, series):
        name = series.record.name
        while True:
            target = series.record.store.target
            if not series.is_loaded:
                await self._load(series)
            elif target is not None and self._is_uploaded(target):
                self._world.trace("manifest", name, target.label)
                self.manifests[name] = series.record, target
                self._notes = copy.deepcopy(self._world.book.notes)
                self._changed()
                await trio.sleep(REQUEST_S)
                if (now := series.record.store.target) is not None:
                    tier = TierRecord(target, None if now == target else now)
                    series.record = replace(series.record, store=tier)
                series.wake()
            else:
                if series.is_released:
                    self.manifests.pop(name, None)
                    self._unfinished.pop(name, None)
                await series.reviewed.next.wait()

    def _is_uploaded(self, target):
        return all(map(self._is_done, target.files + target.pointers)) and self.can_upload(target)

    async def _load(self, series):
        await trio.sleep(REQUEST_S)
        if not series.changed_ns:
            await series.reviewed.next.wait()
        async with series.lock:
            record, safe = self.manifests.get(series.record.name, (None, None))
            if safe := safe and self._with_own_inodes(safe):
                self._learn()
                self._unknown -= {f"{SPARE}{file.version}" for file in safe.files}
                homes = tuple(dict.fromkeys(series.record.homes + record.homes))
                series.record = replace(series.record, homes=homes, store=TierRecord(safe))
                series.history.pause_ns = record.pause_ns
                series.history.adopt(series.record.checkpoints(), self._world.now_ns())
                self._world.book.keep(series, series.kept | {file.id for file in safe.files})
            series.is_loaded, series.stored = True, None
            series.wake(has_changed=safe is not None)

    def _with_own_inodes(self, safe):
        def renumbered(file):
            if not file.version:
                now = self._world.find(file.key)
                return replace(file, ino=now.ino if now else 0)
            stored = filter(None, map(self.objects.get, (file.key, f"{SPARE}{file.version}")))
            inos = (each.ino for each in stored if each.version == file.version)
            return replace(file, ino=next(inos, 0))

        files, pointers, directories = (
            tuple(map(renumbered, each)) for each in (safe.files, safe.pointers, safe.directories)
        )
        lost = {file.key for file in files if file.has_bytes and not file.ino}
        if not lost <= {*safe.carried}:
            return None
        files = tuple(file for file in files if file.key not in lost)
        return replace(safe, files=files, pointers=pointers, directories=directories)

    def has(self, file):
        return file.id in self._ids

    def reader(self, file):
        return self._world.reader(file) if self.has(file) else None

    def is_due(self, checkpoint, safe):
        new = [file for file in checkpoint.files if file.is_data]
        new = [file for file in new if safe is None or file not in safe.files]
        if new and not checkpoint.label:
            return any(map(self._is_chosen, new))
        return all(map(self._is_chosen, checkpoint.files))

    def can_upload(self, checkpoint):
        for file in (*checkpoint.files, *checkpoint.pointers):
            if self._is_overtaken(file):
                if file.has_bytes and file.key not in checkpoint.carried and not self.has(file):
                    return False
            elif not self._is_in_place(file) and self._is_moved(file):
                return False
        return True

    def _is_moved(self, file):
        return file.key not in self._world.files and bool(self._world.names_of(file.ino))

    def select(self, checkpoint):
        return checkpoint

    def is_in_doubt(self, file):
        return False  # its requests take no time

    async def reassign(self, file, ino):
        for key, stored in self.objects.items():
            if stored.id == file.id:
                self.objects[key] = replace(stored, ino=ino)
        self._changed()
        await trio.sleep(REQUEST_S)

    def on_change(self, series, inos):
        self._spared.difference_update(inos)
        self._world.clock.wake()
