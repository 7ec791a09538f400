"""Judges the files that a program finds after a loss. No name means anything here.

- The order: if a change survives, so do all bytes that were synced before it, or later bytes in their place. They have
  the name that their file had then. New, renamed and deleted files are changes too.
- The promise: all bytes survive whose fsync or move has returned, unless several nodes are lost together.
- The floor: all bytes survive that were written long before the loss. Exceptions are stores through a mapping, and
  files that may be half of a save, until their sync or close.
- The return, which only a mount is asked for: if a change survives, so do the deletions and renames before it.

The *instant* N is just after call N, and calls count from 1. Each path allows a set of instants for a power cut, which
is kept as the bits of an integer. The files are right if one instant suits all paths.
"""

import functools
import itertools
import operator
import os
from collections import Counter, defaultdict
from dataclasses import dataclass, field
from typing import NamedTuple

ALWAYS = -1
ENDLESS = 1 << 60


def _since(instant):
    return ALWAYS << instant


def _first(instants):
    return (instants & -instants).bit_length() - 1


@dataclass
class _Edit:
    """Gives a range new *data*, or else zeros. With an ENDLESS range, the file ends at its start."""

    instant: int
    start: int
    stop: int
    data: bytes | None = None
    is_mapped: bool = False
    synced: int = 0  # the instants at which it is

    def explains(self, found, start, stop):
        if self.data is not None:
            part = memoryview(self.data)[start - self.start : stop - self.start]
            return found.startswith(part, start)
        if start >= len(found):
            return self.stop == ENDLESS
        return found.startswith(bytes(stop - start), start)


@dataclass
class _Inode:
    edits: list[_Edit] = field(default_factory=list)
    size: int = 0
    synced: int = 0

    def resize(self, instant, size):
        is_longer = size > self.size
        self.edits.append(_Edit(instant, *((self.size, size) if is_longer else (size, ENDLESS))))
        self.size = size

    def sync(self, instant, edits):
        for edit in edits:
            edit.synced |= _since(instant)
            self.synced |= edit.synced

    def match(self, found):
        """Returns the instants at which all of *found* was written, and those at which it also lacks nothing."""
        ends = {end for edit in self.edits for end in (edit.start, edit.stop)} - {ENDLESS}
        if len(found) > max(ends):
            return 0, 0
        ranges = list(itertools.pairwise(sorted(ends | {len(found)})))
        all_written = all_allowed = ALWAYS
        while ranges and all_written:
            start, stop = ranges.pop()
            is_part = not {start, stop} <= ends
            written = allowed = 0
            for edit in self.edits:
                if edit.start <= start < edit.stop:
                    allowed &= ~edit.synced
                    if edit.explains(found, start, stop):
                        written |= _since(edit.instant)
                        allowed |= _since(edit.instant)
            # A write may survive in part, and a few such bytes can equal an older write by chance.
            if stop - start > 1 and (not written or (is_part and stop - start <= 8)):
                ranges += [(start, (start + stop) // 2), ((start + stop) // 2, stop)]
            else:
                all_written &= written
                all_allowed &= allowed
        return all_written, all_allowed


@dataclass
class _Link:
    """A path names *inode*, or nothing, from *instant* on. *moved*: the instants at which it has another name."""

    instant: int
    inode: _Inode | None = None
    moved: int = 0


class Violation(NamedTuple):
    rule: str
    text: str


class SyncOracle:
    """Knows the *calls* before a loss. The first *floor* of them were made long before it.

    *promised*: the last call that has synced a file, and has returned.
    """

    def __init__(self, calls, floor=0, promised=0):
        self._calls, self._floor, self._promised = calls, floor, promised
        self._links = defaultdict(lambda: [_Link(0)])
        self._open = {}
        self.synced_paths = {
            call.path
            for call in calls
            if call.kind in ("fsync", "msync", "commit", "arrive") or call.flags & os.O_DSYNC
        }
        for instant, call in enumerate(calls, 1):
            self._apply(instant, call)
            if instant == floor:
                self._write_back(instant)

    def _apply(self, instant, call):
        links = self._links[call.path]
        if call.kind in ("open", "commit") and links[-1].inode is None:
            links.append(_Link(instant, _Inode([_Edit(instant, 0, ENDLESS)])))
        inode, opening, _ = self._open.get(call.fd, (links[-1].inode, call, 0))
        match call.kind:
            case "open":
                self._open[call.fd] = inode, call, instant
                if call.flags & os.O_TRUNC:
                    inode.resize(instant, 0)
            case "close":
                del self._open[call.fd]
            case "truncate":
                inode.resize(instant, call.offset)
            case "write" | "store" | "commit":
                stop = call.offset + len(call.data)
                edit = _Edit(instant, call.offset, stop, call.data, call.kind == "store")
                inode.edits.append(edit)
                inode.size = max(inode.size, stop)
                if call.kind == "commit" or opening.flags & os.O_DSYNC:
                    inode.sync(instant + 1, [edit])
            case "fsync" | "msync":
                inode.sync(instant, inode.edits)
            case "arrive":
                inode.sync(instant, inode.edits)
                del self._open[call.fd]
            case "rename":
                links[-1].moved = _since(instant)
                links.append(_Link(instant))
                self._links[call.target].append(_Link(instant, inode))
            case "unlink":
                links.append(_Link(instant))

    def _write_back(self, instant):
        for inode in filter(None, (links[-1].inode for links in self._links.values())):
            edits = inode.edits
            for opened, call, since in self._open.values():
                if opened is inode:
                    edits = [
                        edit
                        for edit in edits
                        if edit.instant < since
                        or (edit.data and not edit.is_mapped and not call.may_be_save)
                    ]
            inode.sync(instant, edits)

    def _match(self, path, found):
        """Like `_Inode.match`, for all files that have had a path. *found*: None if it has none."""
        any_written = any_allowed = 0
        for link in self._links[path]:
            named = _since(link.instant)
            if link.inode is not None:
                any_allowed &= ~(named & link.inode.synced & ~link.moved)
            if (link.inode is None) == (found is None):
                written, allowed = (ALWAYS, ALWAYS) if found is None else link.inode.match(found)
                any_written |= named & written
                any_allowed |= named & (allowed | written & link.moved)
        return any_written, any_allowed

    def judge_returns(self, found, kept=()):
        """Returns a Violation if no instant that suits the files has all their names. *kept*: paths that may stay."""
        common, absent = _since(max(self._floor, self._promised)), defaultdict(int)
        for path, links in self._links.items():
            data = found[path] if isinstance(found.get(path), bytes) else None
            common &= self._match(path, data)[1]
            for link in links[1:] if data is not None and path not in kept else ():
                named = _since(link.instant)
                absent[path] = absent[path] & ~named if link.inode else absent[path] | named
        if not common & ~functools.reduce(operator.or_, absent.values(), 0) and common:
            paths = [path for path, instants in absent.items() if instants >> _first(common) & 1]
            return Violation(
                "return", f"{self._describe(_first(common))} survives, but so do {paths}"
            )
        return None

    def replaced_paths(self):
        """Returns the paths that are rewritten, renamed or deleted."""
        rewrites = Counter(call.path for call in self._calls if call.flags & os.O_TRUNC)
        return {path for path, links in self._links.items() if len(links) > 2 or rewrites[path] > 1}

    def judge(self, found, ahead=(), behind=()):
        """Returns a Violation, or None. *found*: the bytes by path. A file that cannot be read counts as missing.

        *ahead* and *behind*: paths that may be newer, or older, than the others.
        """
        files = {path: data for path, data in found.items() if isinstance(data, bytes)}
        matches = {path: self._match(path, files.get(path)) for path in self._links}
        for path, (written, allowed) in matches.items():
            if path in ahead and allowed:
                matches[path] = ALWAYS, allowed | ~_since(allowed.bit_length())
            elif path in behind:
                matches[path] = written, written

        def state(path):
            size = f"{len(files[path])} bytes" if path in files else found.get(path, "missing")
            return f"{path!r} ({size})"

        common = _since(max(self._floor, self._promised))
        for path, (written, allowed) in matches.items():
            if not written:
                return Violation("bytes", f"{state(path)} was never written so: {files[path][:60]}")
            common &= allowed
        if common:
            return None
        newest = max(_first(written) for written, _ in matches.values())
        instant, rule = max(newest, self._floor, self._promised), "order"
        lacking = {path: one for path, (_, one) in matches.items() if not one >> instant & 1}
        # the first instant of each path's present run of wrong ones
        since = {path: (one & ~_since(instant)).bit_length() for path, one in lacking.items()}
        path = min(since, key=since.get)
        cause = f"{self._describe(newest)} survives"
        if (self._floor or self._promised) and not SyncOracle(self._calls).judge(
            found, ahead, behind
        ):
            rule, cause = "floor", f"{self._describe(self._floor)} was long ago"
            if self._promised > self._floor:
                rule, cause = "promise", f"{self._describe(self._promised)} has returned"
        lack = f"is too old from {self._describe(since[path])} on" if since[path] else "is torn"
        return Violation(rule, f"{cause}, but {state(path)} {lack}")

    def _describe(self, instant):
        return f"#{instant} ({self._calls[instant - 1]})" if instant else "the start"
