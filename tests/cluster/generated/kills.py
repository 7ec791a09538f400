"""Counts the harm of recoveries beside a plain directory: python -m tests.cluster.generated.kills KIND 0 200

even       the job pauses for 90 s between its saves; every second job has `commit`
uneven     its pauses last 4.5 to 270 s, as with saves by step, by epoch and on a signal
two-kinds  uneven, and every third save is named epoch_N, the others step_N
chatty     it rewrites progress.json every 10 s between its saves
sweep      two other jobs save beside it, and are never quiet together
best       before or after each save, it replaces best_acc_epoch_4.pt by best_acc_epoch_5.pt
rewritten  it then writes the same save again, as mmengine does
final      its last save has only the model, and it is killed ten seconds later
late       a rank begins after `commit` or `latest`, as with DeepSpeed 0.17
resized    it has resumed with other ranks and sizes, beside a reader that is killed with it
copied     it copies each save to last/ after `latest`, and may export a model before it
locked     it holds a lock or sets a flag around each save

final-model    its last save has fewer files, and it fails within 60 s, maybe inside a report or an export
outputs        it finishes frames_5.h5 before, inside or after each save
trials         each trial of a sweep deletes its checkpoint when it ends
early-state    it writes state.json once or twice, some seconds before or after the weights
in-step        processes with random names save together, maybe with a launcher or a driver
siblings       independent jobs save in sibling directories, each at its own pace
in-step-lost, siblings-lost   one of three nodes is lost, with its last closed files

"declared" marks the faults of jobs with `commit` or a framework's marker.
"""

import argparse
import functools
import random
from collections import Counter
from typing import NamedTuple

from tests.cluster.generated.faults import (
    BROKEN_ACCEPTED,
    LOCK_STAYS,
    MISNAMED,
    NO_RESUME,
    OTHERS_WORK,
    ROWS,
    WHOLE_UNDONE,
    faults_of,
    resumes,
    rows_of,
)
from tests.cluster.generated.habits import SPECIAL, special_habits
from tests.cluster.generated.oracle import StateOracle
from tests.cluster.generated.planned import RecordedJob, RecordedWorkload
from tests.cluster.generated.script import JobScript
from tests.cluster.generated.simulated import simulate_workload
from tests.cluster.generated.trees import SWEEP, Contents, JobCall
from tests.cluster.generated.workload_kinds import WORKLOADS
from tests.cluster.generated.workload_oracle import WorkloadOracle

KINDS = "even", "uneven", "two-kinds", "chatty", "sweep", *SPECIAL
KILLS = 6  # of each job
PROGRESS = "progress.json"


class Kill(NamedTuple):
    seed: int
    done: int
    is_declared: bool
    faults: list[str]


class _TwoKinds:
    def format(self, step):
        return f"step_{step}" if step % 3 else f"epoch_{step}"


class KilledJob:
    def __init__(self, kind, seed, **chosen):
        habits = {"samplers": 0, "waits_after": 0, "persist": "always"} | chosen
        if kind == "sweep":
            habits["force"] = kind
        if kind == "two-kinds":
            habits |= {"pattern": _TwoKinds(), "layout": ("directories", "files")[seed // 2 % 2]}
        habits |= special_habits(kind, seed) if kind in SPECIAL else {}
        self.script = script = JobScript(seed, **{"has_commit": seed % 2 == 1} | habits)
        pauses_s = [begin_s - script.pause_s for begin_s in script._begins_s.values()]
        if kind in ("uneven", "two-kinds"):
            self._stretch(pauses_s)
        self.is_declared = script.habits.is_declared
        self._progress = []
        for began_s in pauses_s if kind == "chatty" else ():
            for at_s in (began_s + 7 + 10 * turn for turn in range(9)):
                call = JobCall(at_s, "open", PROGRESS, Contents(f'{{"at": {at_s:.0f}}}'))
                self._progress += call, call._replace(at_s=at_s + 0.002, kind="close")

    def _stretch(self, pauses_s):
        """Changes the lengths of the pauses that begin at some times."""
        script = self.script
        rng = random.Random(f"pauses {script.seed}")
        factors = {began_s: rng.choices([0.05, 0.3, 1, 1, 3])[0] for began_s in pauses_s}

        def moved(at_s):
            return at_s + sum(
                (factor - 1) * max(0, min(at_s - began_s, script.pause_s))
                for began_s, factor in factors.items()
            )

        script.calls = [call._replace(at_s=moved(call.at_s)) for call in script.calls]

    @functools.cached_property
    def _oracle(self):
        return StateOracle(self.script)

    def moments(self):
        """Returns the numbers of calls after which to kill the job."""
        script = self.script
        if script.final:
            return [script.stop]
        first, *_, last = script.ends
        if resumed := script.habits.resumes_after:
            # from the last load to the end of the second save since
            first = max(at for at, call in enumerate(script.calls, 1) if call.kind == "load")
            last = script.ends[resumed + 1]
        return random.Random(script.seed).sample(range(first, last), min(KILLS, last - first))

    def killed(self, done):
        """Returns the script, which now fails after a number of calls."""
        script = self.script
        if script.final:
            return script
        times_s = (call.at_s for call in script.calls[done - 1 : done + 1])
        script.stop, script.fails_at_s = done, random.Random(done).uniform(*times_s)
        return script

    def recorded(self, done):
        script = self.killed(done)
        progress = [call for call in self._progress if call.at_s < script.fails_at_s]
        return RecordedJob(script, done, progress)

    def faults(self, done):
        """Returns what is wrong after a kill and its recovery."""
        script, record, plain = self.script, self.recorded(done), self._oracle.states[done]
        decision, habits = record.decision(script.fails_at_s), script.habits
        tree, named = record.recovered(decision)
        if tree is None:
            if resumes(habits.load(plain)) or (script.final and not habits.has_commit):
                return []
            return [NO_RESUME] + [BROKEN_ACCEPTED] * (habits.is_declared and decision.is_complete)
        tree.pop(PROGRESS, None)
        others = [key for key in plain if key.startswith(SWEEP) and type(plain[key]) is Contents]
        is_touched = any(tree.get(key) != plain[key] for key in others)
        found = self._oracle.judge(tree, done, has_lost_files=False)
        faults = {
            OTHERS_WORK: is_touched,
            LOCK_STAYS: habits.lock not in ("", "flock")
            and any(key.rstrip("/") == habits.lock_of(found.saves + 1) for key in tree),
            MISNAMED: resumes(found.loads) and not habits.is_of_save(named, found.loads),
            WHOLE_UNDONE: habits.is_declared and resumes(found.loads) and found.loads < found.saves,
        }
        return faults_of(found) + [fault for fault, applies in faults.items() if applies]


class KilledWorkload:
    """Like KilledJob, for one of WORKLOADS. *has_keeper*: play it on the virtual clock."""

    def __init__(self, kind, seed, *, has_keeper=False):
        self.script, self._has_keeper = WORKLOADS[kind](seed), has_keeper
        self.is_declared = self.script.is_declared
        self._oracle = WorkloadOracle(self.script)

    def moments(self):
        return self.script.moments(KILLS)

    def faults(self, done):
        self.script.fail_after(done)
        if self._has_keeper:
            return simulate_workload(self.script)
        record = RecordedWorkload(self.script)
        return self._oracle.faults(record.after_recoveries(), record.lost_paths)


def kills(kind, seeds, **options):
    """Yields some kills of the job of each seed."""
    for seed in seeds:
        job = KilledWorkload(kind, seed, **options) if kind in WORKLOADS else KilledJob(kind, seed)
        for done in job.moments():
            yield Kill(seed, done, job.is_declared, job.faults(done))


def main():
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument("kind", choices=(*KINDS, *WORKLOADS))
    parser.add_argument("first", type=int, help="the first seed")
    parser.add_argument("end", type=int)
    parser.add_argument(
        "--keeper", action="store_true", help="use the virtual clock (from final-model on)"
    )
    options, counts = parser.parse_args(), Counter()
    if options.keeper and options.kind not in WORKLOADS:
        parser.error("for the keeper with this kind, use python -m tests.cluster.generated")
    seeds = range(options.first, options.end)
    for kill in kills(options.kind, seeds, has_keeper=options.keeper):
        counts.update(["kills", *rows_of(kill.faults, is_declared=kill.is_declared)])
        if kill.faults:
            faults = ", ".join(kill.faults) + " (declared)" * kill.is_declared
            print(f"seed {kill.seed}, after {kill.done} calls: {faults}", flush=True)
    for row in "kills", *ROWS:
        print(f"{counts[row]:6} {row}")


if __name__ == "__main__":
    main()
