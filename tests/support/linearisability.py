"""Checks whether the results of concurrent system calls can be explained by some order of the calls.

Each call takes effect in one or more atomic steps between its start and its end, for example one for each directory of
its path, as in Linux. `find_unexplained` follows a history in time. At the end of each call, it knows every tree that
the calls so far can have led to (Wing and Gong, with the memoisation of Lowe).

Invariants: pure; trees are immutable. A call that returns an error changes nothing, unless only its close fails.
"""

import errno
from collections.abc import Callable, Iterable, Mapping
from typing import Any, NamedTuple

ROOT = 0
Entry = tuple[int, str]  # directory, name
# Results of the steps of a call so far. After the last step: the result of the call.
Values = tuple[Any, ...]


class Call(NamedTuple):
    """A system call, or several that one process has made in a row. *result*: the name of the errno if it failed."""

    process: str
    name: str
    args: tuple[Any, ...]
    start_ns: int
    end_ns: int
    result: Any

    def __str__(self) -> str:
        times = f"{self.start_ns / 1e6:10.2f} to {self.end_ns / 1e6:10.2f} ms"
        return f"{times}  {self.process:3} {self.name}{self.args} -> {self.result!r}"


class Failed(Exception):
    """A call returns an error."""

    def __init__(self, number: int) -> None:
        super().__init__(errno.errorcode[number])


class Tree:
    """A directory tree. *contents*: of each inode, None for a directory."""

    def __init__(self, names: Mapping[Entry, int], contents: Mapping[int, bytes | None]) -> None:
        self.names = names
        self.contents = contents
        self._key = frozenset(names.items()), frozenset(contents.items())
        self._hash = hash(self._key)

    def __hash__(self) -> int:
        return self._hash

    def __eq__(self, other: object) -> bool:
        return isinstance(other, Tree) and self._key == other._key

    def __str__(self) -> str:
        return ", ".join(sorted(self._lines(ROOT, ""))) or "(empty)"

    def _lines(self, directory: int, path: str) -> Iterable[str]:
        for (parent, name), ino in self.names.items():
            if parent == directory and self.is_directory(ino):
                yield f"{path}{name}/"
                yield from self._lines(ino, f"{path}{name}/")
            elif parent == directory:
                yield f"{path}{name}={self.contents[ino]!r}"

    def is_directory(self, ino: int) -> bool:
        return self.contents[ino] is None

    def links(self, ino: int) -> int:
        return sum(each == ino for each in self.names.values())

    def entries(self, directory: int) -> list[str]:
        return sorted(name for parent, name in self.names if parent == directory)

    def path_to(self, directory: int) -> set[int]:
        """Returns a directory and all those above it."""
        found = {directory}
        for (parent, _), ino in self.names.items():
            if ino == directory:
                found |= self.path_to(parent)
        return found

    def require_directory(self, ino: int) -> None:
        """Raises Failed unless names can be added to an inode."""
        if not self.is_directory(ino):
            raise Failed(errno.ENOTDIR)
        if ino != ROOT and not self.links(ino):
            raise Failed(errno.ENOENT)

    def find(self, entry: Entry) -> int:
        """Returns the inode of a name. Raises Failed."""
        if not self.is_directory(entry[0]):
            raise Failed(errno.ENOTDIR)
        if entry not in self.names:
            raise Failed(errno.ENOENT)
        return self.names[entry]

    def with_name(self, entry: Entry, ino: int) -> Tree:
        return Tree({**self.names, entry: ino}, self.contents)

    def without_name(self, entry: Entry) -> Tree:
        return Tree({each: ino for each, ino in self.names.items() if each != entry}, self.contents)

    def with_contents(self, ino: int, data: bytes | None) -> Tree:
        return Tree(self.names, {**self.contents, ino: data})

    def without_deleted(self, used: set[Any]) -> Tree:
        """Forgets inodes without a name, except those that calls use."""
        kept = {ROOT, *self.names.values()} | used
        if self.contents.keys() <= kept:
            return self
        return Tree(self.names, {ino: data for ino, data in self.contents.items() if ino in kept})


EMPTY = Tree({}, {ROOT: None})
Step = Callable[[Tree, Values], tuple[Tree, Values]]


def look_up(name: str) -> Step:
    """Replaces the last value, a directory, by the inode of a name in it."""
    return lambda tree, values: (tree, (*values[:-1], tree.find((values[-1], name))))


def start_at_root(tree: Tree, values: Values) -> tuple[Tree, Values]:
    """Adds the root to the values."""
    return tree, (*values, ROOT)


def enter(name: str) -> Step:
    """Does the same as `look_up`, but the inode must be a directory."""

    def step(tree: Tree, values: Values) -> tuple[Tree, Values]:
        ino = tree.find((values[-1], name))
        if not tree.is_directory(ino):
            raise Failed(errno.ENOTDIR)
        return tree, (*values[:-1], ino)

    return step


def walk_to_parent(names: list[str]) -> list[Step]:
    """Adds the directory that contains the last name of a path to the values."""
    return [start_at_root, *map(enter, names[:-1])]


def walk(names: list[str]) -> list[Step]:
    """Adds the inode to which a path leads to the values."""
    return [*walk_to_parent(names), *map(look_up, names[-1:])]


def join(first: Step, second: Step) -> Step:
    """Returns two steps as one."""
    return lambda tree, values: second(*first(tree, values))


def without_starts(steps: list[Step]) -> list[Step]:
    """Joins the steps that start at the root with the next ones: the root never changes."""
    found: list[Step] = []
    for step in reversed(steps):
        if step is start_at_root:
            step = join(step, found.pop())
        found.append(step)
    return found[::-1]


def remove(tree: Tree, entry: Entry, *, directory: bool) -> Tree:
    """Removes a name. Raises Failed."""
    ino = tree.find(entry)
    if tree.is_directory(ino) != directory:
        raise Failed(errno.ENOTDIR if directory else errno.EISDIR)
    if tree.entries(ino):
        raise Failed(errno.ENOTEMPTY)
    return tree.without_name(entry)


def make(tree: Tree, entry: Entry, ino: int, data: bytes | None) -> Tree:
    """Creates an inode whose name must be free. Raises Failed."""
    tree.require_directory(entry[0])
    if entry in tree.names:
        raise Failed(errno.EEXIST)
    return tree.with_name(entry, ino).with_contents(ino, data)


def rename(tree: Tree, source: Entry, target: Entry) -> Tree:
    """Renames an inode. Raises Failed."""
    ino = tree.find(source)
    tree.require_directory(target[0])
    if ino in tree.path_to(target[0]):
        raise Failed(errno.EINVAL)
    if tree.names.get(target) == ino:
        return tree
    if target in tree.names:
        tree = remove(tree, target, directory=tree.is_directory(ino))
    return tree.without_name(source).with_name(target, ino)


def check_target(tree: Tree, found: int, source: Entry, target: Entry) -> Values | None:
    """Compares the source and the target of rename(2). Returns the result if that ends the call.

    Linux does this before it sends a request. So if two nodes give a file the same new name, both succeed.
    """
    old = tree.names.get(target)
    if found in tree.path_to(target[0]):
        raise Failed(errno.EINVAL)
    if old in tree.path_to(source[0]):
        raise Failed(errno.ENOTEMPTY)
    if old == found:
        return (None,)
    if old is not None and tree.is_directory(old) != tree.is_directory(found):
        raise Failed(errno.EISDIR if tree.is_directory(old) else errno.ENOTDIR)
    return None


def link(tree: Tree, ino: int, target: Entry) -> Tree:
    """Adds a hard link. Raises Failed."""
    tree.require_directory(target[0])
    if target in tree.names:
        raise Failed(errno.EEXIST)
    if tree.is_directory(ino):
        raise Failed(errno.EPERM)
    if not tree.links(ino):
        raise Failed(errno.ENOENT)
    return tree.with_name(target, ino)


def describe(tree: Tree, ino: int) -> Values:
    """Returns the result of stat(2)."""
    data = tree.contents[ino]
    return ("directory",) if data is None else ("file", tree.links(ino), len(data))


def read(tree: Tree, ino: int) -> bytes:
    """Returns the contents of a file. Raises Failed."""
    data = tree.contents[ino]
    if data is None:
        raise Failed(errno.EISDIR)
    return data


def overwrite(tree: Tree, ino: int, data: bytes) -> Tree:
    """Replaces the contents of a file. Raises Failed."""
    read(tree, ino)
    return tree.with_contents(ino, data)


def list_directory(tree: Tree, ino: int) -> tuple[str, ...]:
    """Returns the names in a directory. Raises Failed."""
    if not tree.is_directory(ino):
        raise Failed(errno.ENOTDIR)
    return tuple(tree.entries(ino))


def open_for_writing(tree: Tree, entry: Entry, new: int) -> tuple[Tree, Values]:
    """Opens a file with O_CREAT. Other processes see a new file only after its first close."""
    tree.require_directory(entry[0])
    ino = tree.names.get(entry, new)
    if ino != new and tree.is_directory(ino):
        raise Failed(errno.EISDIR)
    return tree, (entry, ino)


def close(tree: Tree, entry: Entry, ino: int, data: bytes) -> Tree:
    """Publishes the written data. A new file replaces one that another process has closed under this name meanwhile."""
    if ino not in tree.contents:
        tree = tree.with_name(entry, ino)
    return tree.with_contents(ino, data)


def steps_of(call: Call, number: int, *, target_first: bool = False) -> list[Step]:
    """Returns the steps of a call. *number*: of the inode that it may create.

    *target_first*: rename(2) resolves its second path first. POSIX leaves the order open.
    """
    paths = [list(filter(None, path.split("/"))) for path in call.args if isinstance(path, str)]
    name = "".join(paths[0][-1:])
    data = call.args[-1]
    parent = walk_to_parent(paths[0])
    match call.name:
        case "stat":
            return [*walk(paths[0]), lambda tree, v: (tree, (describe(tree, v[0]),))]
        case "read":
            return [*walk(paths[0]), lambda tree, v: (tree, (read(tree, v[0]),))]
        case "listdir":
            return [*walk(paths[0]), lambda tree, v: (tree, (list_directory(tree, v[0]),))]
        case "mkdir":
            return [*parent, lambda tree, v: (make(tree, (v[0], name), number, None), (None,))]
        case "unlink" | "rmdir":
            is_rmdir = call.name == "rmdir"
            return [
                *parent,
                lambda tree, v: (remove(tree, (v[0], name), directory=is_rmdir), (None,)),
            ]
        case "create":
            return [
                *parent,
                lambda tree, v: (make(tree, (v[0], name), number, b""), ((v[0], name),)),
                lambda tree, v: (close(tree, v[0], number, data), (None,)),
            ]
        case "write":
            return [
                *parent,
                lambda tree, v: open_for_writing(tree, (v[0], name), number),
                lambda tree, v: (close(tree, v[0], v[1], data), (None,)),
            ]
        case "overwrite":
            return [
                *walk(paths[0]),
                lambda tree, v: (overwrite(tree, v[0], data), (None,)),
            ]
        case "replace":
            source = ROOT, f"new{number}"
            return [
                *parent,
                lambda tree, v: (
                    rename(make(tree, source, number, data), source, (v[0], name)),
                    (None,),
                ),
            ]
        case "link":
            return [
                *walk(paths[0]),
                *walk_to_parent(paths[1]),
                lambda tree, v: (link(tree, v[0], (v[1], paths[1][-1])), (None,)),
            ]
        case "rename":
            new = paths[1][-1]
            order = -1 if target_first else 1
            walks = [parent, walk_to_parent(paths[1])][::order]
            return [
                *walks[0],
                *walks[1],
                lambda tree, v: (tree, (*v[::order], tree.find((v[::order][0], name)))),
                lambda tree, v: (tree, check_target(tree, v[2], (v[0], name), (v[1], new)) or v),
                lambda tree, v: (
                    tree if v == (None,) else rename(tree, (v[0], name), (v[1], new)),
                    (None,),
                ),
            ]
    raise ValueError(call.name)


CHANGES = {"create", "write", "replace", "unlink", "rename", "rmdir"}


def stop_with_estale(tree: Tree, values: Values) -> tuple[Tree, Values]:
    return tree, ("ESTALE",)


class Begun(NamedTuple):
    """A call that has begun: the number of its steps that are done."""

    number: int
    done: int = 0
    values: Values = ()
    way: int = 0


class Possibility(NamedTuple):
    """A tree that the calls can have led to, with the calls that have not returned."""

    tree: Tree
    begun: frozenset[Begun]


class Unexplained(NamedTuple):
    """A call whose result no order explains, the calls before it, and the trees that were possible."""

    call: Call
    before: list[Call]
    trees: list[str]

    def __str__(self) -> str:
        lines = ["no order of the calls explains the last one:", *map(str, self.before)]
        lines += [str(self.call), "possible before it:", *self.trees[:10]]
        return "\n".join(lines)


class History:
    """The steps of all calls. *tree*: the state before the first call."""

    def __init__(self, calls: Iterable[Call], tree: Tree = EMPTY) -> None:
        self.calls = sorted(calls, key=lambda call: call.start_ns)
        self.tree = tree
        first = max(tree.contents) + 1
        self._ways = [self._ways_of(call, first + n) for n, call in enumerate(self.calls)]

    def _ways_of(self, call: Call, ino: int) -> list[list[Step]]:
        """Returns the sequences of steps that a call can take."""
        if call.result == "ESTALE":
            ways: list[list[Step]] = [[stop_with_estale]] if self._is_disturbed(call) else []
            if self._loses_conflict(call):
                ways.append([*without_starts(steps_of(call, ino))[:-1], stop_with_estale])
            if ways:
                return ways
        has_two_walks = call.name == "rename" and all("/" in path for path in call.args)
        orders = (False, True) if has_two_walks else (False,)
        return [without_starts(steps_of(call, ino, target_first=each)) for each in orders]

    def _loses_conflict(self, call: Call) -> bool:
        """Returns whether a new file may have been rewritten before its close, which then fails (SEMANTICS.md)."""
        return call.name == "create" and any(
            each.name in ("write", "overwrite")
            and (each.args[0], each.result) == (call.args[0], None)
            and each.start_ns < call.end_ns
            and call.start_ns < each.end_ns
            for each in self.calls
        )

    def _is_disturbed(self, call: Call) -> bool:
        """Returns whether names were changed twice during a call: then it can fail with ESTALE (SEMANTICS.md)."""
        changes = [
            each
            for each in self.calls
            if each.name in CHANGES and each.result is None and each is not call
        ]
        return sum(x.start_ns < call.end_ns and call.start_ns < x.end_ns for x in changes) > 1

    def find_unexplained(self, shown: int = 25) -> Unexplained | None:
        """Returns the first call whose result no order explains, or None. *shown*: how many earlier calls to return."""
        times = [(call.start_ns, 0, n) for n, call in enumerate(self.calls)]
        times += [(call.end_ns, 1, n) for n, call in enumerate(self.calls)]
        possible = {Possibility(self.tree, frozenset())}
        for _, is_end, number in sorted(times):
            if not is_end:
                possible = {
                    each._replace(begun=each.begun | {Begun(number, way=way)})
                    for each in possible
                    for way in range(len(self._ways[number]))
                }
                continue
            after = self._finish(possible, number)
            if not after:
                call = self.calls[number]
                before = [each for each in self.calls if each.start_ns < call.end_ns]
                before = [each for each in before if each is not call]
                return Unexplained(
                    call, before[-shown:], sorted({str(each.tree) for each in possible})
                )
            possible = after
        return None

    def _finish(self, possible: set[Possibility], number: int) -> set[Possibility]:
        """Returns the possibilities after a call has returned. Other calls may have taken effect before it."""
        found = set()
        seen, left = set(possible), list(possible)
        while left:
            each = left.pop()
            for begun in each.begun:
                if begun.done < len(self._ways[begun.number][begun.way]):
                    after = self._step(each, begun)
                    if after is not None and after not in seen:
                        seen.add(after)
                        left.append(after)
                elif begun.number == number:
                    rest = each.begun - {begun}
                    used = {value for other in rest for value in other.values}
                    found.add(Possibility(each.tree.without_deleted(used), rest))
                    break
        return found

    def _step(self, before: Possibility, begun: Begun) -> Possibility | None:
        """Executes the next step of a call. Returns None if that contradicts the call's result."""
        steps, wanted = self._ways[begun.number][begun.way], self.calls[begun.number].result
        done = begun.done + 1
        try:
            tree, values = steps[begun.done](before.tree, begun.values)
        except Failed as error:
            tree, values, done = before.tree, (str(error),), len(steps)
        if done == len(steps) and values != (wanted,):
            return None
        now = Begun(begun.number, done, () if done == len(steps) else values, begun.way)
        return Possibility(tree, before.begun - {begun} | {now})
