"""The changes that undo a save, and the reason if there are none."""

import stat
from signal import SIGKILL

import pytest

from fs.checkpoints.names import recognise
from fs.checkpoints.records import SavedFile, WholeSave, replace
from fs.checkpoints.undo import Kept, Scene, UndoRefusal, plan_undo
from tests.fs.checkpoints.test_last_save import PAIR, STEP, decided, played

TORN, NO_COPY = PAIR + "...", "the earlier version of run/model.pt cannot return"


def file_of(write, number):
    """The version of a file is the number of its save."""
    return SavedFile(write.key, write.ino, number, write.size, write.ended_ns, stat.S_IFREG)


def planned(usual, last, kept, *, lost="", deleted="", edited=""):
    """Plans for save 4. *kept*: the saves with a copy. The others: names as they are after the death."""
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
    scene = Scene(now, {}, own, [], [], gone.__contains__, lambda file: None, recognise)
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
        (PAIR, "model.pt", [3], {}, "model.pt@3"),
        (PAIR, "model.pt", [2], {}, "model.pt@2 optim.pt@2"),
        (PAIR, TORN, [], {}, NO_COPY),
        (PAIR, PAIR, [3], {"lost": "optim.pt"}, "model.pt@3 optim.pt@3"),
        (PAIR, f"final.pt {TORN}", [3], {}, "model.pt@3 optim.pt@3"),
        (PAIR, "model.pt", [3], {"edited": "optim.pt"}, "model.pt@3"),
        (PAIR, TORN, [3], {"edited": "model.pt"}, "another process has written run/model.pt since"),
        ("a.pt preds.npz", "a.pt preds.npz...", [2], {}, NO_COPY.replace("model.pt", "preds.npz")),
        ("a.tmp>a.pt b.tmp>b.pt", "a.tmp>a.pt", [3], {}, "a.pt@3"),
        (STEP, STEP + "...", [], {}, "-step_4/model.pt -step_4/optim.pt"),
        (
            STEP,
            "step_4/model.pt",
            [3],
            {"deleted": "step_4"},
            "the directory shows the earlier save",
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
    assert planned(usual, last, kept, **state) == wanted
