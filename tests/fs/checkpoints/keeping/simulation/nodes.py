"""The RAM of a simulated cluster (fs.policy.keeping.site.Site), after replicator.checkpoints.

Invariants:
- A node keeps a version without a name only if the keeper's order arrived while the version had one, or if it has
  fetched the version from such a node.
- Marks, orders and answers arrive late. The keeper takes a dead node for alive until its lease ends.
"""

from collections import defaultdict
from dataclasses import dataclass, field

import trio

from fs.checkpoints.keeping.records import SMALL_BYTES, OpenWriter, SavedFile, replace
from fs.policy.keeping.book import Signal
from fs.storage.base import StoreError
from tests.fs.checkpoints.keeping.simulation.world import FILE, REQUEST_S, Contents, Lane

LEASE_S, PROBE_S = 10, 2


@dataclass
class Node:
    """*cached*: versions with names. *orders*: by series, the file and the twin of each version to hold."""

    is_reachable: bool = True
    has_lease: bool = True
    cached: set = field(default_factory=set)
    held: set = field(default_factory=set)
    given_up: set = field(default_factory=set)
    orders: dict = field(default_factory=dict)
    report: tuple = (frozenset(), frozenset())

    def has(self, version):
        return version in self.cached or version in self.held


class Cluster:
    """Nodes by arena, and the contents of etcd."""

    has_replicas = True

    def __init__(self, world, bytes_per_s, delay_s):
        self.nodes, self.records, self.open_files = {}, {}, {}
        self.known = set()  # arenas whose loss is not handled
        self._world, self._clock, self._delay_s = world, world.clock, delay_s
        self._lanes = defaultdict(lambda: Lane(world.clock, bytes_per_s))
        self._marks, self._orders, self._reports, self._sizes = {}, {}, {}, {}
        self._members_changed = Signal()

    # members

    def join(self):
        arena = len(self.nodes) + 1
        self.nodes[arena] = Node()
        self.reconnect(arena)
        return arena

    def disconnect(self, arena):
        self._world.trace("disconnect", arena)
        self.nodes[arena].is_reachable = False
        self._clock.after(LEASE_S, self._end_lease, arena)

    def reconnect(self, arena):
        self.nodes[arena].is_reachable = self.nodes[arena].has_lease = True
        self.known.add(arena)
        self._on_members()

    def _end_lease(self, arena):
        self.nodes[arena].has_lease = self.nodes[arena].is_reachable
        self._on_members()

    def _on_members(self):
        self._members_changed.send()
        self._wake(self._orders)
        self._clock.wake()

    def _wake(self, names):
        for name in names if self._world.book else ():
            if name in self._world.book.series:
                self._world.book.series[name].wake()

    def lose_etcd(self):
        for table in (self.records, self.known, self._marks, self._orders, self._reports):
            table.clear()

    def reachable(self):
        return {arena: node for arena, node in self.nodes.items() if node.is_reachable}

    def _live(self):
        return [arena for arena, node in self.nodes.items() if node.has_lease]

    # jobs

    def open(self, key, arena):
        """Opens a file with O_TRUNC. Other nodes serve the old version until it is closed."""
        world = self._world
        world.trace("open", key, arena)
        file = world.find(key) or self._create_empty(key)
        self.nodes[arena].cached.discard(file.id)
        self.open_files[key] = OpenWriter(key, arena, world.now_ns())
        self._clock.after(0.05 + self._delay_s, self._publish_marks, arena)

    def _create_empty(self, key):
        world = self._world
        return world.put(SavedFile(key, next(world.numbers), 0, 0, world.now_ns(), FILE))

    def close(self, key, size, contents):
        world, version = self._world, next(self._world.numbers)
        world.trace("close", key, contents)
        if self.open_files.pop(key, None):
            self._clock.after(self._delay_s, self._publish_marks, contents.arena)
        world.contents[version], self._sizes[version] = contents, size
        file = world.find(key) or self._create_empty(key)
        file = world.put(replace(file, version=version, size=size, mtime_ns=world.now_ns()))
        self.nodes[contents.arena].cached.add(file.id)

    def _publish_marks(self, arena):
        if self.nodes[arena].is_reachable:
            marks = {each for each in self.open_files.values() if each.arena == arena}
            for writer in sorted(marks ^ self._marks.get(arena, set())):
                if self._world.book is not None:
                    self._world.book.note_writer(writer.key)
            self._marks[arena] = marks
        elif self.nodes[arena].has_lease:
            self._clock.after(1, self._publish_marks, arena)

    def has_written(self, arena):
        return arena in self._marks

    def serves(self, file):
        return any(file.id in node.cached for node in self.reachable().values())

    # memory

    def used_bytes(self, without=()):
        """Returns the size of the distinct versions in RAM."""
        nodes = self.reachable().values()
        versions = {version for node in nodes for _, version in node.cached | node.held}
        return sum(self._sizes[version] for version in versions.difference(without))

    def give_up_retired(self):
        for node in self.nodes.values():
            node.given_up |= node.held - node.cached
            node.held &= node.cached

    def _placement(self, file, having):
        """Returns two arenas or more. Neighbouring jobs hold each other's replicas."""
        if len(having) >= 2:
            return having
        first = self.writer_of(file) + 3
        others = sorted({*self._live()} - having, key=lambda arena: (arena < first, arena))
        return having | {*others[: 2 - len(having)]}

    def advance(self):
        """Lets each node free, hold, copy and report versions."""
        named, nodes = self._world.named(), self.reachable()
        missing, having = [], defaultdict(set)
        for arena, node in nodes.items():
            missing += [(file, arena) for file in self._execute_orders(arena, node, named)]
            for version in node.cached:
                having[version].add(arena)
        single = [named[version] for version, arenas in having.items() if len(arenas) == 1]
        for file in sorted(single, key=lambda file: file.version):
            if file.key not in self.open_files:
                arenas = self._placement(file, having[file.id]) - having[file.id]
                missing += [(file, arena) for arena in arenas & nodes.keys()]
        wanted = {name: {} for name in self._lanes}
        for file, arena in missing:
            if any(node.has(file.id) for node in nodes.values()):
                lane = file.key.partition("/")[0] if file.size > SMALL_BYTES else ""
                wanted.setdefault(lane, {})[file.id, arena] = file.size
        for lane, copies in wanted.items():
            if arrived := self._lanes[lane].advance(copies):
                version, arena = arrived
                (nodes[arena].cached if version in named else nodes[arena].held).add(version)

    def _execute_orders(self, arena, node, named):
        """Returns the files that the node still lacks."""
        orders = {key: each for holds in node.orders.values() for key, each in holds.items()}
        node.cached &= named.keys()
        node.given_up &= orders.keys()
        node.held = {key for key, (_, twin) in orders.items() if node.has(key) or node.has(twin)}
        report = frozenset(node.held), frozenset(orders.keys() - node.held)
        if report != node.report:
            node.report = report
            self._clock.after(self._delay_s, self._on_report, arena, report)
        return [orders[key][0] for key in sorted(report[1] - node.given_up)]

    def _on_report(self, arena, report):
        self._reports[arena] = report
        self._wake([name for name, orders in self._orders.items() if arena in orders])

    # the keeper's view

    async def load(self):
        return dict(self.records)

    async def save(self, record_id, data):
        await trio.sleep(REQUEST_S)
        self.records[record_id] = data
        if data is None:
            del self.records[record_id]

    async def run(self, recover):
        while True:
            changed = self._members_changed.next
            if dead := await self.find_silent(self.known - {*self._live()}):
                marks = {arena: self._marks.pop(arena, set()) for arena in dead}
                try:
                    await recover(dead, "the loss of a node")
                except trio.Cancelled:
                    self._marks |= marks  # etcd still has them
                    raise
                self.known -= dead
            await changed.wait()

    def writers(self):
        return sorted(writer for arena in self.known for writer in self._marks.get(arena, ()))

    def writer_of(self, file):
        return self._world.contents[file.version].arena if file.version else 0

    async def find_silent(self, arenas):
        silent = {each for each in self.known & {*arenas} if not self.nodes[each].is_reachable}
        if silent:
            await trio.sleep(PROBE_S)
        return silent

    async def look_up(self, files):
        await trio.sleep(REQUEST_S)

    def reader(self, file):
        def fail(offset, length):
            raise StoreError(f"no node sends {file.key}")

        if any(node.has(file.id) for node in self.reachable().values()):
            return self._world.reader(file)
        return fail if self.has_copy(file) else None

    def _answers(self, file):
        """Returns the live arenas that were asked to hold a version, that hold it, and that lack it."""
        version, asked, holding, lacking = file.id, set(), set(), set()
        for orders in self._orders.values():
            for arena, holds in orders.items():
                if version in holds and self.nodes[arena].has_lease:
                    held, missing = self._reports.get(arena, ((), ()))
                    (holding if version in held else lacking if version in missing else asked).add(
                        arena
                    )
        return asked, holding, lacking

    def _named_copies(self, file):
        version, nodes = file.id, self.nodes.items()
        return {arena for arena, node in nodes if node.has_lease and version in node.cached}

    def _sources(self, file):
        asked, holding, lacking = self._answers(file)
        return holding | (self._named_copies(file) - lacking) | (asked & {self.writer_of(file)})

    async def hold(self, record, files):
        wanted, before = defaultdict(dict), self._orders.setdefault(record.name, {})
        absent = self.known - {*self._live()}
        for file in files:
            staying = {arena for arena in absent if file.id in before.get(arena, ())}
            for arena in self._placement(file, self._sources(file)) | staying:
                wanted[arena][file.id] = file, None
        for file, ino in record.restoration.restored if record.restoration else ():
            for holds in wanted.values():
                if file.id in holds:
                    holds[ino, file.version] = replace(file, ino=ino), file.id
        if wanted != before:
            self._orders[record.name] = dict(wanted)
            for arena in {*before, *wanted}:
                orders = {record.name: wanted.get(arena, {})}
                self._clock.after(self._delay_s, self.nodes[arena].orders.update, orders)

    def has_copy(self, file):
        return bool(self._sources(file))

    def is_readable(self, file):
        writer = self.open_files.get(file.key)  # the record names it until it closes the file
        return bool(self._named_copies(file) or (writer and writer.arena == self.writer_of(file)))

    def is_held(self, file):
        return bool(self._answers(file)[1])

    def is_replicated(self, file):
        return len(self._answers(file)[1]) >= 2

    def is_short_of_memory(self):
        return False

    async def create(self, parent, name, file):
        self._world.put(replace(file, text=None))
        if not file.has_bytes:  # the keeper's node writes it
            text = file.text or b""
            self.close(file.key, len(text), Contents(max(self.reachable()), start=text))
        for node in self.nodes.values():
            node.cached |= node.held & {file.id}
