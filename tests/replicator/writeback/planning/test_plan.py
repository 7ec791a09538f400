"""Tests of replicator.writeback.planning.plan with constructed differences."""

import itertools
import stat

from fs.metadata.object_table import SEPARATOR, StoredObject
from fs.policy.series import UploadAction, UploadDecision
from fs.types import Attr
from replicator.writeback.planning.differences import Difference, Version
from replicator.writeback.planning.plan import Plan, make_plan

LARGE_BYTES = 1000
HOLD = UploadDecision(UploadAction.HOLD, "not yet")
SKIP = UploadDecision(UploadAction.SKIP, "never")
_numbers = itertools.count(1)


def change(
    key: str,
    *,
    old: int = 0,
    new: int = 0,
    size: int = 1,
    checkpoint: str = "",
    old_names: tuple[str, ...] = (),
    names: tuple[str, ...] = (),
) -> Difference:
    """Returns a difference. *old*, *new*: the times at which the versions were closed, 0 if there is none."""
    number = next(_numbers)
    is_directory = key.endswith("/")
    mode = stat.S_IFDIR | 0o755 if is_directory else stat.S_IFREG | 0o644
    stored = version = None
    if old:
        text = SEPARATOR.join(old_names)
        stored = StoredObject(key, number, 1, size, "etag", old, mode, names=text)
    if new:
        version = Version(Attr(number, mode, 1, 0, 0, 0, size, 0, 0, new, new, 2), names)
    return Difference(key, checkpoint, "", stored, version, 1, number, False)


def with_old_contents(found: Difference) -> Difference:
    """Returns a difference in which only attributes differ."""
    assert found.old is not None and found.new is not None
    return found._replace(old=found.old._replace(version=found.new.attr.version))


def plan(*changes: Difference, held: dict[str, UploadDecision] | None = None) -> Plan:
    return make_plan({found.key: found for found in changes}, held or {}, LARGE_BYTES)


def keys(changes: list[Difference]) -> list[str]:
    return [found.key for found in changes]


# keys that do not change in this round


def test_a_checkpoint_stays_as_a_whole() -> None:
    found = plan(
        change("run/step_1/a", new=1, checkpoint="run/step_1"),
        change("run/step_1/b", old=1, checkpoint="run/step_1"),
        change("run/log", new=1),
        held={"run/step_1/a": HOLD},
    )
    assert found.stays == {"run/step_1/a": HOLD, "run/step_1/b": HOLD}
    assert keys(found.uploads) == ["run/log"]
    assert not found.last


def test_a_pointer_stays_if_it_names_a_staying_file() -> None:
    found = plan(
        change("run/step_1/a", new=1, checkpoint="run/step_1"),
        change("run/latest", new=2, names=("run/step_1",)),
        change("best", new=3, names=("run/latest",)),
        held={"run/step_1/a": SKIP},
    )
    assert set(found.stays) == {"run/step_1/a", "run/latest", "best"}
    assert found.stays["run/latest"].action is UploadAction.SKIP
    assert "run/step_1" in found.stays["run/latest"].reason


def test_a_pointer_does_not_wait_for_a_deletion() -> None:
    found = plan(
        change("run/step_1/a", old=1, checkpoint="run/step_1"),
        change("run/latest", new=2, names=("run",)),
        held={"run/step_1/a": HOLD},
    )
    assert keys(found.uploads) == ["run/latest"]


def test_a_pointer_does_not_wait_for_attributes_of_a_directory() -> None:
    found = plan(
        change("run/", new=1), change("latest", new=2, names=("run",)), held={"run/": HOLD}
    )
    assert keys(found.uploads) == ["latest"]


def test_files_named_by_a_staying_pointer_stay() -> None:
    found = plan(
        change("step_1/", old=1, new=2),
        change("step_1/a", old=1, checkpoint="step_1"),
        change("step_2/a", new=2, checkpoint="step_2"),
        change("latest", old=1, old_names=("step_1",), new=2, names=("step_2",)),
        held={"step_2/a": HOLD},
    )
    assert set(found.stays) == {"step_1/a", "step_2/a", "latest"}  # not the directory itself
    assert "latest" in found.stays["step_1/a"].reason


# the order


def test_large_objects_appear_first_then_the_deepest() -> None:
    found = plan(
        change("latest", new=1),
        change("run/", new=1),
        change("run/step_1/", new=1),
        change("run/step_1/a", new=2),
        change("run/step_1/b", new=1),
        change("large", new=9, size=LARGE_BYTES + 1),
        change("limit", new=9, size=LARGE_BYTES),
    )
    assert keys(found.uploads) == [
        "large", "run/step_1/b", "run/step_1/a", "run/step_1/", "latest", "run/", "limit",
    ]  # fmt: skip


def test_a_pointer_appears_last_even_if_it_is_older() -> None:
    found = plan(
        change("a", new=1, names=("b", "c")), change("b", new=1), change("c", old=1, new=2)
    )
    assert keys(found.uploads) == ["b", "c", "a"]


def test_objects_disappear_in_the_opposite_order() -> None:
    found = plan(
        change("large", old=9, size=LARGE_BYTES + 1),
        change("run/a", old=1),
        change("run/b", old=2),
        change("run/index", old=2, old_names=("run/a", "run/b")),
        change("latest", old=1, old_names=("run",)),
    )
    assert keys(found.last) == ["latest", "run/index", "run/b", "run/a", "large"]


# objects in the way


def test_pointers_to_replaced_objects_disappear_first() -> None:
    found = plan(
        change("a", old=1, new=3),
        change("index", old=2, old_names=("a",), new=4, names=("a",)),
        change("old index", old=2, old_names=("a",)),
        change("other index", old=2, old_names=("b",)),
    )
    assert keys(found.first) == ["old index", "index"]
    assert keys(found.uploads) == ["a", "index"]
    assert keys(found.last) == ["other index"]


def test_pointers_stay_visible_while_objects_are_added() -> None:
    found = plan(
        change("step_1/evaluation", new=3),
        change("step_2/a", new=3),
        change("latest", old=2, old_names=("step_1",), new=4, names=("step_2",)),
    )
    assert not found.first


def test_pointers_stay_visible_while_attributes_change() -> None:
    pointer = change("index", old=2, old_names=("a",), new=4, names=("a",))
    data = change("a", old=1, new=3)
    for one, other in ((pointer, with_old_contents(data)), (with_old_contents(pointer), data)):
        assert not plan(one, other).first


def test_pointers_to_an_object_in_the_way_disappear_first() -> None:
    found = plan(
        change("a", old=1),
        change("a/b", new=3),
        change("latest", old=2, old_names=("a",), new=4, names=("a/b",)),
    )
    assert keys(found.first) == ["latest", "a"]


def test_a_file_disappears_before_a_directory_takes_its_name() -> None:
    found = plan(change("a", old=1), change("a/", new=2), change("a/b", new=3))
    assert keys(found.first) == ["a"]


def test_a_directory_disappears_before_a_file_takes_its_name() -> None:
    found = plan(change("a/", old=1), change("a/b", old=2), change("a", new=3), change("c", old=1))
    assert keys(found.first) == ["a/", "a/b"]
    assert keys(found.last) == ["c"]
