"""Searches with a user's regular expression, in a time that no name can blow up. Pure.

Python's matcher backtracks: for `(?:[a-z]+_?)+-` it tries each way to split a name, and nothing interrupts it. So it
gets only texts for which the number of ways is small. For longer ones, this module tries the same ways in the same
order, but each pair of a step and a position only once.

Invariant: the result is that of `re`. Only a repeated part that can match nothing may capture other text.
"""

import importlib
import math
import re
from collections.abc import Callable
from typing import Any, NamedTuple

# `re` has no public interface to its syntax tree
_parser, _compiler = (importlib.import_module(f"re.{name}") for name in ("_parser", "_compiler"))

MAX_WAYS = 2e7
MAX_STEPS = 1000
NAME_LENGTH = 255
_REPEATS = ("MAX_REPEAT", "MIN_REPEAT", "POSSESSIVE_REPEAT")


class TooComplex(ValueError):
    """An expression can take very long, and this module cannot match it."""


class Spans(NamedTuple):
    """A match. *marks*: start and end of each group; -1 if it has not matched."""

    marks: tuple[int, ...]
    names: dict[str, int]

    def span(self, group: int | str, /) -> tuple[int, int]:
        number = self.names[group] if isinstance(group, str) else group
        return self.marks[2 * number], self.marks[2 * number + 1]


class _Step(NamedTuple):
    """Matches text and continues, or sets a mark and continues, or tries the steps in *choices* in turn."""

    match: Callable[[str, int], re.Match[str] | None] | None = None
    mark: int = -1
    choices: tuple[int, ...] = ()


class BoundedRegex:
    """Like `re.compile(text)`, with its errors. Also raises TooComplex."""

    def __init__(self, text: str) -> None:
        self._regex = re.compile(text)
        self.pattern, self.groups = text, self._regex.groups
        self.groupindex = dict(self._regex.groupindex)
        tree = _parser.parse(text)
        lengths = (1 << bits for bits in range(13))
        self._safe_length = max((n for n in lengths if n * _ways(tree, n) <= MAX_WAYS), default=0)
        self._steps: list[_Step] = []
        try:
            self._add_group(0, tree, tree.state.flags)
        except TooComplex:
            if self._safe_length < NAME_LENGTH:
                raise
            self._steps.clear()

    def search(self, text: str, /) -> re.Match[str] | Spans | None:
        """Returns the first match."""
        if len(text) <= self._safe_length or not self._steps:
            return self._regex.search(text)
        tried: set[tuple[int, int]] = set()
        unset = (-1,) * (2 * self.groups + 2)
        waiting = [(0, start, unset) for start in range(len(text), -1, -1)]
        while waiting:
            number, position, marks = waiting.pop()
            if number == len(self._steps):
                return Spans(marks, self.groupindex)
            if (number, position) in tried:
                continue
            tried.add((number, position))
            match, mark, choices = self._steps[number]
            if choices:
                waiting += [(choice, position, marks) for choice in reversed(choices)]
            elif match is None:
                waiting.append(
                    (number + 1, position, (*marks[:mark], position, *marks[mark + 1 :]))
                )
            elif matched := match(text, position):
                waiting.append((number + 1, matched.end(), marks))
        return None

    def _append(self, step: _Step | None = None) -> int:
        """Returns the number of the new step. None: it is filled in later."""
        if len(self._steps) >= MAX_STEPS:
            raise TooComplex("it is too long, or has too large counts in braces")
        self._steps.append(step or _Step())
        return len(self._steps) - 1

    def _add_group(self, number: int | None, tree: Any, flags: int) -> None:
        if number is not None:
            self._append(_Step(mark=2 * number))
        for kind, value in tree:
            if kind.name == "SUBPATTERN":
                self._add_group(value[0], value[3], (flags | value[1]) & ~value[2])
            elif kind.name == "BRANCH":
                self._add_branches(value[1], flags)
            elif kind.name in ("MAX_REPEAT", "MIN_REPEAT"):
                self._add_repeat(value, flags, is_greedy=kind.name == "MAX_REPEAT")
            else:
                self._add_atom(kind, value, flags)
        if number is not None:
            self._append(_Step(mark=2 * number + 1))

    def _add_atom(self, kind: Any, value: Any, flags: int) -> None:
        """Leaves a part to `re` that never gives text back: a character, an anchor, a plain lookahead."""
        atom = _parser.SubPattern(_parser.State(), [(kind, value)])
        if _has_groups(atom) or _ways(atom, NAME_LENGTH) > NAME_LENGTH + 1:
            raise TooComplex(
                "it has many repetitions and also a backreference or a complex lookaround"
            )
        self._append(_Step(match=_compiler.compile(atom, flags).match))

    def _add_branches(self, branches: list[Any], flags: int) -> None:
        fork, starts, ends = self._append(), [], []
        for branch in branches:
            starts.append(len(self._steps))
            self._add_group(None, branch, flags)
            ends.append(self._append())
        self._steps[fork] = _Step(choices=tuple(starts))
        for end in ends:
            self._steps[end] = _Step(choices=(len(self._steps),))

    def _add_repeat(self, repeat: Any, flags: int, *, is_greedy: bool) -> None:
        least, most, body = repeat
        is_endless, forks = most == _parser.MAXREPEAT, []
        for count in range(min(MAX_STEPS + 1, least + 1 if is_endless else most)):
            fork = self._append(_Step(choices=(len(self._steps) + 1,)))
            forks += [fork] if count >= least else []
            self._add_group(None, body, flags)
        if is_endless:
            forks.append(self._append())
        for fork in forks:
            choices = ((forks[0] if is_endless else fork) + 1, len(self._steps))
            self._steps[fork] = _Step(choices=choices if is_greedy else choices[::-1])


def _parts(kind: Any, value: Any) -> list[Any]:
    """Returns the expressions inside of one item of a syntax tree."""
    if kind.name == "BRANCH":
        return list(value[1])
    inner = value if isinstance(value, tuple) else (value,)
    return [each for each in inner if isinstance(each, _parser.SubPattern)]


def _has_groups(tree: Any) -> bool:
    return any(
        kind.name.startswith("GROUPREF")
        or (kind.name == "SUBPATTERN" and value[0] is not None)
        or any(map(_has_groups, _parts(kind, value)))
        for kind, value in tree
    )


def _ways(tree: Any, length: int) -> float:
    """Returns an upper limit of the ways in which `re` tries to match at one position of a text of this length."""
    total = 1.0
    for kind, value in tree:
        ways = sum(_ways(part, length) for part in _parts(kind, value)) or 1.0
        if kind.name in _REPEATS:
            least, most = value[0], max(value[0], min(value[1], length))
            ways = (most - least + 1) * math.exp(min(100.0, most * math.log(ways)))
        total = min(total * ways, 1e100)
    return total
