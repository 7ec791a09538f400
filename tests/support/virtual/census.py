"""Measures everything in a virtual cluster that could grow, without a list of places.

It finds the tables of each index, the key spaces of etcd, the files of each node, the objects of the store, and all
containers that the tasks of a worker or the modules of ckptfs can reach.
"""

import contextlib
import functools
import gc
import logging
import os
import sys
import types
from collections import Counter, deque
from collections.abc import Iterable, Iterator
from typing import Any

import trio

from tests.support.virtual.cluster import Cluster
from tests.support.virtual.node import Node
from tests.support.virtual.processes import current

PACKAGES = "fs.", "replicator.", "mount."
_CONTAINERS = dict, list, set, frozenset, deque, tuple
_PLAIN = str, bytes, int, float, type(None)
_LruCache = type(functools.lru_cache(len))
# the metrics get a histogram of a fixed size for each kind of request, at its first use
_FOREIGN = "tests.", "typing", "sqlite3", "fs.storage.request_metrics"
_SHARED = type, types.ModuleType, types.CodeType, logging.Logger
_REQUESTS = "Etcd.get_range", "Etcd._ask_linearizable"  # a poll may just be running
_OF_TASKS = trio.lowlevel.Task, trio.Nursery, trio.CancelScope  # tasks are counted apart


def take_census(cluster: Cluster) -> Counter[str]:
    """Returns the size of each place, by a name such as "a: table record" or "b: Differences.units"."""
    sizes: Counter[str] = Counter()
    for key in cluster.etcd.model.keys:
        sizes[f"etcd: {key.partition(b'/')[0].decode()}"] += 1
    sizes["store: objects"] = len(cluster.store._objects)
    sizes["store: uploads"] = len(cluster.store._uploads)
    sizes["process: descriptors"] = len(os.listdir("/proc/self/fd"))
    seen: set[int] = set()
    places = [("modules", _containers(_module_variables(), seen))]
    for node in cluster.nodes:
        roots = [("parts", node.parts), *_task_variables(node)]
        places += [(node.name, _stored(node)), (node.name, _containers(roots, seen))]
    for owner, found in places:
        for name, size in found:
            sizes[f"{owner}: {name}"] += size
    return sizes


def _stored(node: Node) -> Iterator[tuple[str, int]]:
    db = node.parts.vfs.index.db
    for (table,) in db.execute("SELECT name FROM sqlite_master WHERE type='table'").fetchall():
        yield f"table {table}", db.execute(f'SELECT count(*) FROM "{table}"').fetchone()[0]
    yield "files", sum(1 for _ in node.run_dir.rglob("*"))
    yield "tasks", sum(1 for _ in _tasks(node))


def _tasks(node: Node) -> Iterator[trio.lowlevel.Task]:
    tasks = [trio.lowlevel.current_root_task()]
    while tasks:
        task = tasks.pop()
        assert task is not None
        tasks += [child for nursery in task.child_nurseries for child in nursery.child_tasks]
        if task.context.get(current) is node.worker:
            yield task


def _task_variables(node: Node) -> Iterator[tuple[str, Any]]:
    for task in _tasks(node):
        for frame, _ in task.iter_await_frames():
            if frame.f_code.co_qualname in _REQUESTS:
                break
            if frame.f_globals["__name__"].startswith(PACKAGES):
                for name, value in list(frame.f_locals.items()):
                    yield f"{frame.f_code.co_qualname}.{name}", value


def _module_variables() -> Iterator[tuple[str, Any]]:
    for module_name, module in list(sys.modules.items()):
        if module_name.startswith(PACKAGES):
            for name, value in vars(module).items():
                if not name.startswith("__"):
                    yield f"{module_name}.{name}", value


def _containers(roots: Iterable[tuple[str, Any]], seen: set[int]) -> Iterator[tuple[str, int]]:
    """Yields the size of each container that *roots* reach, with the last attribute of ckptfs on the way to it."""
    waiting = deque(roots)
    visited = []  # the id of a freed object could be used again
    while waiting:
        name, value = waiting.popleft()
        kind = type(value)
        module = str(kind.__module__)
        is_foreign = isinstance(value, _SHARED + _OF_TASKS) or module.startswith(_FOREIGN)
        if isinstance(value, _PLAIN) or is_foreign or id(value) in seen:
            continue
        if (kind is _LruCache and value.cache_info().maxsize) or (kind is deque and value.maxlen):
            continue  # Python enforces the limit
        seen.add(id(value))
        visited.append(value)
        attributes = dict(_attributes(value)) if module.startswith(PACKAGES) else {}
        waiting += [(f"{kind.__name__}.{field}", each) for field, each in attributes.items()]
        if isinstance(value, _CONTAINERS) and not hasattr(value, "_fields"):
            yield name, len(value)
        if isinstance(value, types.FunctionType):
            waiting += [(name, cell) for cell in value.__closure__ or ()]
        elif isinstance(value, _CONTAINERS) or not attributes:
            waiting += [(name, each) for each in gc.get_referents(value)]


def _attributes(value: object) -> Iterator[tuple[str, Any]]:
    yield from getattr(value, "__dict__", {}).items()
    for kind in type(value).__mro__:
        for name in vars(kind).get("__slots__", ()):
            with contextlib.suppress(AttributeError):
                yield name, getattr(value, name)
