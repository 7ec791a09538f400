"""The first stage of a worker: the parts that every mount has."""

from fs.cache.open_files import OpenFiles
from fs.metadata.object_table import ObjectTable
from fs.metadata.paths import ObjectKeys
from mount.node.cycles import Cycles
from mount.node.file_stats import FileStats
from mount.node.kernel import Kernel
from mount.node.resources import Resources
from replicator.saves.local_site import OwnFiles
from replicator.tree import FileTree


class Core:
    """The files of this node. *arena_number*: the number of the arena in its cluster; 0 without one.

    *has_copies*: there is an object store or a cluster.
    """

    def __init__(self, resources: Resources, cycles: Cycles, arena_number: int) -> None:
        self.resources = resources
        self.settings = resources.settings
        self.patience = resources.patience
        # a single mount with --read-only; a read-only node of a cluster still uploads for the others
        self.only_reads_store = resources.store is not None and resources.claim is None
        self.has_copies = resources.store is not None or bool(arena_number)
        self.index = index = resources.index
        self.activity = FileStats(index)
        self.open_files = OpenFiles(resources.arena, self.activity)
        self.paths = ObjectKeys(index)
        self.objects = ObjectTable(index)
        self.own_files = OwnFiles(index, self.open_files, self.paths, arena_number)
        self.kernel = Kernel(
            resources, self.open_files, self.own_files.entries, cycles.vfs.stand_in()
        )
        self.tree = FileTree(index, self.paths, cycles.vfs.stand_in(), self.kernel.forget_name)
