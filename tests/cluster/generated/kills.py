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

"declared" marks the faults of jobs with `commit` or a framework's marker.
"""

import argparse
import functools
import random
from collections import Counter

from tests.cluster.generated.habits import ERROR, MIXTURE, SPECIAL, special_habits
from tests.cluster.generated.oracle import (
    LOCK_RETURNS,
    NEVER_EXISTED,
    TAKES_WHOLE_FILE,
    StateOracle,
)
from tests.cluster.generated.planned import RecordedJob
from tests.cluster.generated.script import JobScript
from tests.cluster.generated.trees import SWEEP, Contents, JobCall

KINDS = "even", "uneven", "two-kinds", "chatty", "sweep", *SPECIAL
KILLS = 6  # of each job
PROGRESS = "progress.json"
NO_RESUME = "does not resume"
MADE_WORSE, SAVE_LOST, OTHERS_WORK = "made worse", "loses a finished save", "undoes another job"
MISNAMED = "names a save that does not load"
LOCK_STAYS = "leaves the lock of an undone save"
WHOLE_UNDONE, BROKEN_ACCEPTED = "undoes a whole save", "accepts a broken save"


class _TwoKinds:
    def format(self, step):
        return f"step_{step}" if step % 3 else f"epoch_{step}"


class KilledJob:
    def __init__(self, kind, seed):
        habits = {"samplers": 0, "waits_after": 0, "persist": "always"}
        if kind == "sweep":
            habits["force"] = kind
        if kind == "two-kinds":
            habits |= {"pattern": _TwoKinds(), "layout": ("directories", "files")[seed // 2 % 2]}
        habits |= special_habits(kind, seed) if kind in SPECIAL else {}
        self.script = script = JobScript(seed, **{"has_commit": seed % 2 == 1} | habits)
        pauses_s = [begin_s - script.pause_s for begin_s in script._begins_s.values()]
        if kind in ("uneven", "two-kinds"):
            self._stretch(pauses_s)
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
            if _resumes(habits.load(plain)) or (script.final and not habits.has_commit):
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
            MISNAMED: _resumes(found.loads) and not habits.is_of_save(named, found.loads),
            WHOLE_UNDONE: habits.is_declared
            and _resumes(found.loads)
            and found.loads < found.saves,
        }
        return faults_of(found) + [fault for fault, applies in faults.items() if applies]


def _resumes(loads):
    return isinstance(loads, int) and loads > 0


def faults_of(judgement):
    """Compares the save that loads with that of the plain directory. An error is better than a mixture."""
    loads, plain = judgement.loads, judgement.loads_without_ckptfs
    faults = {
        NO_RESUME: not _resumes(loads),
        MADE_WORSE: (_resumes(plain) and not _resumes(loads))
        or (plain == ERROR and loads in (MIXTURE, 0)),
        SAVE_LOST: _resumes(plain) and _resumes(loads) and loads < min(plain, judgement.saves),
        NEVER_EXISTED: NEVER_EXISTED in judgement.faults,
        TAKES_WHOLE_FILE: TAKES_WHOLE_FILE in judgement.faults,
        LOCK_RETURNS: LOCK_RETURNS in judgement.faults,
    }
    return [fault for fault, applies in faults.items() if applies]


def kills(kind, seeds):
    """Yields the seed, the number of calls and the faults of each kill."""
    for seed in seeds:
        job = KilledJob(kind, seed)
        first, *_, last = job.script.ends
        if resumed := job.script.habits.resumes_after:
            # from the last load to the end of the second save since
            first = max(at for at, call in enumerate(job.script.calls, 1) if call.kind == "load")
            last = job.script.ends[resumed + 1]
        moments = random.Random(seed).sample(range(first, last), min(KILLS, last - first))
        for done in [job.script.stop] if job.script.final else moments:
            yield seed, done, job.faults(done)


def main():
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument("kind", choices=KINDS)
    parser.add_argument("first", type=int, help="the first seed")
    parser.add_argument("end", type=int)
    options, counts = parser.parse_args(), Counter()
    for seed, done, faults in kills(options.kind, range(options.first, options.end)):
        is_declared = KilledJob(options.kind, seed).script.habits.is_declared if faults else False
        faults = [f"{fault} (declared)" if is_declared else fault for fault in faults]
        counts.update(["kills", *faults])
        if faults:
            print(f"seed {seed}, after {done} calls: {', '.join(faults)}")
    print(dict(counts))


if __name__ == "__main__":
    main()
