"""The `group` of a rule matches as in `re`, and in little time for any name."""

import random
import re
from unittest.mock import Mock

import pytest

from fs.checkpoints.names import recognise
from fs.policy.group_pattern import TimedPattern
from fs.policy.rules import Policy, Rule

ATOMS = ["a", "b", "A", "1", "-", ".", r"\d", "[ab]", "[^a]", r"\w", "a++"]
ANCHORS = ["^", "$", r"\b", "(?=a)", "(?<!b)", "(?!1+-)"]
COUNTS = ["", "", "+", "+?", "{2}", "{1,3}", "{1,2}?", "{2,}"]


def random_regex(rng: random.Random, depth: int) -> str:
    """Returns an expression that matches at least one character."""
    if not depth:
        return f"(?:{rng.choice(ATOMS)}){rng.choice(COUNTS)}"
    first, second = random_regex(rng, depth - 1), random_regex(rng, rng.randrange(depth))
    optional = f"(?:{second}){rng.choice(['*', '*?', '?', '??', '{0,2}'])}"
    body = rng.choice(
        [first + second, f"{first}|{second}", optional + first, first + rng.choice(ANCHORS)]
    )
    return f"({rng.choice(['', '', '?:', '?i:'])}{body}){rng.choice(COUNTS)}"


def test_matches_are_those_of_re():
    rng, matches = random.Random(41), 0
    for _ in range(400):
        text = random_regex(rng, rng.randint(1, 2))
        own, theirs = TimedPattern(text), re.compile(text)
        for _ in range(10):
            name = "".join(rng.choices("aabA1-", k=rng.randrange(9)))
            spans = [
                match and [match.span(group) for group in range(theirs.groups + 1)]
                for match in (own.search(name), theirs.search(name))
            ]
            assert spans[0] == spans[1], (text, name)
            matches += spans[0] is not None
    assert matches > 500


@pytest.mark.parametrize(
    "group",
    [
        r"(?:[a-z]+_?)+-([0-9]+)",
        r"(?:\w|[a-z_]x?)*-(?P<step>\d+)",
        r"(?:.*)*-(\d+)",
        r".*.*.*.*.*.*.*.*-(\d+)",
        r"(?:\w{1,9}){1,9}-(\d+)",
        r"(?i)(?<!x)(?:[A-Z]*_*)+?-(\d+)",
    ],
)
def test_no_name_makes_a_group_backtrack(group):
    pattern = Policy([Rule("runs", group=group)]).rule_for("runs/a").pattern
    name = "llama_instruct_finetune_baseline_with_warmup_final" * 4
    assert recognise(f"runs/{name}/model.pt", pattern) is None
    assert recognise(f"runs/{name}-70/model.pt", pattern).numbers == (70,)


def test_a_name_that_takes_too_long_is_skipped_with_a_warning(caplog):
    pattern = Policy([Rule("runs", group=r"(?:\w|[a-z_]x?)*-(\d+)")]).rule_for("runs/a").pattern
    for _ in range(2):
        assert recognise(f"runs/{'a' * 200}/snap-70/model.pt", pattern) is None
    assert caplog.text.count("takes too long") == 1
    assert recognise("runs/snap-70/model.pt", pattern).numbers == (70,)


def test_a_timeout_by_the_work_of_other_threads_changes_nothing():
    pattern = TimedPattern(r"snap-(\d+)")
    match = pattern._regex.search("snap-7")
    pattern._regex = Mock(search=Mock(side_effect=[TimeoutError, match]))
    assert pattern.search("snap-7") is match
