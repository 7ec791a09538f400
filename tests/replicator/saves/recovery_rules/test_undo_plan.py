"""The changes that undo a save, and the reason if there are none."""

import stat
from signal import SIGKILL

import pytest

from fs.checkpoints.names import recognise
from fs.checkpoints.records import Habit, SavedFile, WholeSave, replace
from fs.writers.writes import Kind, Write
from replicator.saves.recovery_rules.undo import Kept, Scene, UndoRefusal, plan_undo
from tests.replicator.saves.recovery_rules.test_last_save import PAIR, STEP, decided, played

TORN, NO_COPY = PAIR + "...", "the earlier version of run/model.pt cannot return"
DELETED = "run/last.pt was deleted before that save, and may be meant to stay away"


def file_of(write, number):
    """The version of a file is the number of its save."""
    return SavedFile(write.key, write.ino, number, write.size, write.ended_ns, stat.S_IFREG)


def staged(usual, last, kept, *, lost="", deleted="", edited=""):
    """Returns the decision about save 4, and its scene.

    *kept*: the saves with a copy. The others: names as they are after the death.
    """
    decision = decided(played(usual, usual, usual, last), SIGKILL, lost=lost)
    now, own = {}, []
    for number, save in enumerate(decision.job.saves, 1):
        files = tuple(file_of(write, number) for write in save.files.values())
        now |= {file.key: file for file in files}
        if number in kept:
            own.insert(0, Kept(WholeSave(f"step_{number}" * ("#" in usual), save.ended_ns, files)))
    now = {key: file for key, file in now.items() if not (deleted and deleted in key)}
    if edited:
        now[f"run/{edited}"] = replace(now[f"run/{edited}"], mtime_ns=2**62)
    gone = {now[f"run/{name}"] for name in lost.split()}
    return decision, Scene(now, {}, own, [], [], gone.__contains__, lambda file: None, recognise)


def planned(decision, scene):
    plan = plan_undo(decision, scene)
    if isinstance(plan, UndoRefusal):
        return plan.reason
    changes = [f"{file.key}@{file.version}" for file, _ in plan.restored]
    return " ".join(changes + [f"-{file.key}" for file in plan.aside]).replace("run/", "")


@pytest.mark.parametrize(
    ("usual", "last", "kept", "state", "wanted"),
    [
        (PAIR, TORN, [3], {}, "model.pt@3 optim.pt@3"),
        (PAIR, TORN, [2, 3], {}, "model.pt@3 optim.pt@3"),
        (PAIR, "model.pt...", [3], {}, "model.pt@3"),
        (PAIR, "model.pt...", [2], {}, "model.pt@2 optim.pt@2"),
        (PAIR, TORN, [], {}, NO_COPY),
        (PAIR, PAIR, [3], {"lost": "optim.pt"}, "model.pt@3 optim.pt@3"),
        (PAIR, f"final.pt {TORN}", [3], {}, "model.pt@3 optim.pt@3"),
        (PAIR, "model.pt...", [3], {"edited": "optim.pt"}, "model.pt@3"),
        ("last.pt", "1:-last.pt last.pt", [3], {"lost": "last.pt"}, DELETED),
        ("model.pt", "1:-model.pt model.pt...", [3], {}, DELETED.replace("last", "model")),
        (PAIR, TORN, [3], {"edited": "model.pt"}, "another process has written run/model.pt since"),
        ("a.pt preds.npz", "a.pt preds.npz...", [2], {}, NO_COPY.replace("model.pt", "preds.npz")),
        ("a.tmp>a.pt b.tmp>b.pt", "a.tmp>a.pt b.tmp", [3], {}, "a.pt@3"),
        (STEP, STEP + "...", [], {}, "-step_4/model.pt -step_4/optim.pt"),
        (
            STEP,
            "step_4/model.pt...",
            [3],
            {"deleted": "step_4"},
            "run/step_4/model.pt has been removed since",
        ),
        ("step_#.pt", "step_4.pt...", [], {"deleted": "step_3"}, "-step_4.pt"),
        (
            "step_#.pt",
            "step_4.pt",
            [3],
            {"deleted": "step_3", "lost": "step_4.pt"},
            "step_3.pt@3 -step_4.pt",
        ),
        ("step_#.pt", "step_4.pt", [], {"lost": "step_3.pt step_4.pt"}, "-step_3.pt -step_4.pt"),
        (
            "step_#.pt",
            "step_4.pt",
            [],
            {"lost": "step_1.pt step_2.pt step_3.pt step_4.pt"},
            "run/step_3.pt of the earlier save has no copy",
        ),
    ],
)
def test_a_plan_restores_one_whole_save_or_says_why_not(usual, last, kept, state, wanted):
    assert planned(*staged(usual, last, kept, **state)) == wanted


@pytest.mark.parametrize(("process", "wanted"), [(9, "a.pt@3 b.pt@3"), (0, "a.pt@3 b.pt@3 c.pt@3")])
def test_the_edit_of_a_user_stays_beside_a_lost_file(process, wanted):
    decision, scene = staged("a.pt b.pt c.pt", "a.pt...", [3], lost="b.pt", edited="c.pt")
    file = scene.now["run/c.pt"]
    edit = Write((0, process), Kind.FILE, file.key, file.mtime_ns, file.mtime_ns)
    assert planned(decision, scene._replace(last_write={file: edit}.get)) == wanted


def with_file(kept, file):
    """Returns a checkpoint that has this version of a usual file."""
    files = {one.key: one for one in (*kept.checkpoint.files, file)}
    return Kept(replace(kept.checkpoint, files=tuple(files.values()), habit=Habit(tuple(files))))


def test_a_small_file_of_the_undone_save_is_no_earlier_version():
    decision, scene = staged("s.json a.pt", "s.json a.pt...", [3])
    own = [scene.own[0]._replace(companions=[scene.now["run/s.json"]])]
    assert planned(decision, scene._replace(own=own)) == "s.json@3 a.pt@3"


@pytest.mark.parametrize(
    ("name", "is_new", "wanted"),
    [
        ("a_1.pt", True, "a_0.pt@3 a_1.pt@3"),
        ("a_1.pt", False, "a_0.pt@3"),
        ("a_2.pt", True, NO_COPY.replace("model", "a_2")),
    ],
)
def test_a_rank_without_a_record_returns_with_the_others(name, is_new, wanted):
    decision, scene = staged("a_0.pt a_1.pt", "a_0.pt...", [3])
    file = replace(scene.now["run/a_0.pt" if is_new else "run/a_1.pt"], key=f"run/{name}")
    scene = scene._replace(now=scene.now | {file.key: file}, unrecorded=[file])
    assert planned(decision, scene) == wanted


@pytest.mark.parametrize(
    ("weights", "name", "wanted"),
    [
        ("a.pt", "s.json", "a.pt@3 s.json@3"),
        ("b.pt", "s.json", "a.pt@3"),
        ("a.pt", "v.pt", "a.pt@3"),
    ],
)
def test_a_step_file_of_another_process_returns_only_with_its_weights(weights, name, wanted):
    decision, scene = staged("a.pt", "a.pt...", [3])
    (other,) = staged(weights, f"{weights}...", [3])[1].own
    old = replace(other.checkpoint.files[0], key=f"run/{name}", size=9)
    now = scene.now | {old.key: replace(old, version=4, mtime_ns=decision.save.began_ns)}
    assert planned(decision, scene._replace(now=now, others=[with_file(other, old)])) == wanted
