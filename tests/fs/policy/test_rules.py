"""Tests of fs.policy.rules: matching of paths and rejection of invalid rules."""

import contextlib
import itertools
import random
import re

import msgspec
import pytest

from fs.policy.rules import (
    InvalidRule,
    Persist,
    PersistMode,
    Policy,
    Retain,
    RetainMode,
    Rule,
    covers,
    parse_duration_ns,
    parse_persist,
    parse_retain,
)

SECOND_NS = 10**9


@pytest.mark.parametrize(
    ("pattern", "path", "matches"),
    [
        ("*.pt", "a.pt", True),
        ("*.pt", "x/y/a.pt", True),
        ("*.pt", "a.pth", False),
        ("runs/*.pt", "runs/a.pt", True),
        ("runs/*.pt", "runs/x/a.pt", False),
        ("runs/**", "runs/x/a.pt", True),
        ("runs/**", "other/runs/a", False),
        ("**/logs/**", "a/b/logs/x", True),
        ("**/logs/**", "logs/x", True),
        ("scratch", "a/scratch/b/c", True),
        ("scratch", "scratchy", False),
        ("/runs/a", "runs/a/b", True),
        ("/scratch", "scratch/a", True),
        ("/scratch", "a/scratch", False),
        ("runs/?", "runs/x/deep", True),
        ("runs/?", "runs/xy", False),
        ("**", "anything/at/all", True),
        ("run[1]", "run[1]", True),
        ("run.1", "runx1", False),
    ],
)
def test_rule_paths_match_files(pattern: str, path: str, matches: bool) -> None:
    known = Policy([Rule(pattern)]).rule_for(path)
    assert (known.number == 1) is matches


@pytest.mark.parametrize(
    ("earlier", "later", "is_covered"),
    [
        ("**", "runs/a", True),
        ("*.pt", "runs/*.pt", True),
        ("runs", "runs/**/logs", True),
        ("runs/**", "runs/a", True),
        ("scratch", "/scratch", True),
        ("/scratch", "scratch", False),
        ("runs/*/a", "runs/**/a", False),
        ("runs/a", "runs/**", False),
        ("a?", "a*", False),
    ],
)
def test_covers_finds_shadowed_rules(earlier: str, later: str, is_covered: bool) -> None:
    assert covers(earlier, later) is is_covered


def test_covers_agrees_with_matching_on_random_patterns() -> None:
    rng = random.Random(seed := 1)
    paths = [
        "/".join(parts)
        for depth in range(1, 4)
        for parts in itertools.product(("a", "b", "ab", "aab"), repeat=depth)
    ]
    files: dict[str, set[str]] = {}
    while len(files) < 60:
        pattern = "".join(rng.choices(["a", "b", "*", "**", "/", "?"], k=rng.randint(1, 5)))
        with contextlib.suppress(InvalidRule):
            policy = Policy([Rule(pattern)])
            files[pattern] = {path for path in paths if policy.rule_for(path).number}
    for earlier, later in itertools.permutations(files, 2):
        if covers(earlier, later):
            assert files[later] <= files[earlier], (seed, earlier, later)


def test_the_first_matching_rule_applies() -> None:
    policy = Policy([Rule("runs/a/**", "never"), Rule("runs/**", "latest")])
    assert policy.rule_for("runs/a/x").persist.mode is PersistMode.NEVER
    assert policy.rule_for("runs/b/x").persist.mode is PersistMode.LATEST
    assert policy.rule_for("other").number == 0
    assert policy.rule_for("other").persist.mode is PersistMode.ALWAYS


def test_persist_values_are_parsed() -> None:
    assert parse_persist("always") == Persist(PersistMode.ALWAYS)
    assert parse_persist("every 5th") == Persist(PersistMode.NTH, nth=5)
    assert parse_persist("every 2nd group") == Persist(PersistMode.NTH, nth=2)
    assert parse_persist("Every 1h30m") == Persist(PersistMode.INTERVAL, every_ns=5400 * SECOND_NS)
    assert parse_duration_ns("1.5s") == 1_500_000_000


def test_retain_values_are_parsed() -> None:
    assert parse_retain("mirror") == Retain(RetainMode.MIRROR)
    assert parse_retain("Last  5") == Retain(RetainMode.LAST, newest=5)
    assert parse_retain("30d") == Retain(RetainMode.DURATION, for_ns=30 * 86400 * SECOND_NS)
    assert Policy([Rule("a"), Rule("b", retain="all")]).retains
    assert not Policy([Rule("a")]).retains


@pytest.mark.parametrize(
    ("values", "message"),
    [
        ({"path": ""}, "write for example"),
        ({"path": "a//b"}, "matches no file"),
        ({"path": "./a"}, "matches no file"),
        ({"path": "a/../b"}, "matches no file"),
        ({"path": "a", "persist": "sometimes"}, "allowed are 'always'"),
        ({"path": "a", "persist": "every 0th"}, "every 1st"),
        ({"path": "a", "persist": "every soon"}, "not a duration"),
        ({"path": "a", "retain": "5"}, "allowed are 'mirror', 'last 5'"),
        ({"path": "a", "retain": "last 0"}, "between last 1"),
        ({"path": "a", "retain": "all", "persist": "never"}, "contradict"),
        ({"path": "a", "keep": -1}, "allowed are 0 to"),
        ({"path": "a", "max_age": "5"}, "not a duration"),
        ({"path": "a", "max_age": "0s"}, "above 0"),
        ({"path": "a", "fsync": "replicated?"}, "Invalid enum value"),
        ({"path": "a", "group": "step("}, "not a regular expression"),
        ({"path": "a", "group": "step"}, "in parentheses"),
        ({"path": "a", "persist": "never", "max_age": "1h"}, "contradict"),
        ({"path": "a", "persist": "never", "fsync": "durable"}, "contradict"),
        ({"path": "a", "persists": "never"}, "unknown field"),
        ({"persist": "never"}, "missing required field"),
    ],
)
def test_invalid_rules_are_rejected(values: dict[str, object], message: str) -> None:
    with pytest.raises((msgspec.ValidationError, InvalidRule), match=message):
        msgspec.convert(values, Rule)


def test_wildcards_match_as_with_full_backtracking():
    plain = {"**/": "(?:.*/)?", "**": ".*", "*": "[^/]*", "?": "[^/]"}
    chance, matched = random.Random(1), 0
    for _ in range(1500):
        pattern = "".join(chance.choices([*"aab/", *plain], k=chance.randint(1, 8)))
        model = re.sub(r"\*\*/|\*\*|\*|\?", lambda match: plain[match[0]], pattern.rstrip("/"))
        with contextlib.suppress(InvalidRule):
            policy = Policy([Rule(f"/{pattern}")])
            for _ in range(30):
                key = "".join(
                    chance.choices(["a", "b", "a/", "b/"], k=chance.randint(1, 7))
                ).rstrip("/")
                expected = re.fullmatch(f"{model}(?:/.*)?", key) is not None
                assert (policy.rule_for(key) is policy.rules[0]) == expected, (pattern, key)
                matched += expected
    assert matched > 1000


@pytest.mark.parametrize("part", ["*a", "**a", "*?", "*[ab]", "**/*a*/", "**/", "***"])
def test_forty_wildcards_get_an_answer(part):
    policy, key = Policy([Rule(part * 40 + "x")]), ("a" * 60 + "/") * 60
    key += "" if part.endswith("/") else "a" * 200
    assert policy.rule_for(key + "x") is policy.rules[0]
    assert policy.rule_for(key + "y") is not policy.rules[0]


def test_many_names_that_end_in_two_stars_are_refused():
    with pytest.raises(InvalidRule, match="more than 4 names end in"):
        Rule("a**/" * 40 + "x")
