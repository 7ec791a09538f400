"""Turns a seed into a workload of each kind. kills.py lists the kinds."""

import copy
import functools
import math
import random
import string

from tests.cluster.generated.habits import JobHabits
from tests.cluster.generated.workload import PAUSE_S, Job, SavingProcess, Workload

SAVES = 5
OUTPUTS = "frames_{}.h5", "out_{}.bin", "out/chunk_{}.npy", "preds_{}.npz", "table_{}.json"
REPORTS = "report.json", "summary.txt", "model.onnx", "export/model.safetensors", "plots.bin"


def _word(rng):
    return "".join(rng.choices(string.ascii_lowercase, k=6))


def _habits(rng, **chosen):
    """Draws the habits of one process. A quarter of the jobs have `commit`, and a quarter have `latest`."""
    habits = {
        "layout": rng.choice(("directories", "files", "fixed")),
        "has_commit": False,
        "ranks": 1,
        "gap": rng.choice((0, 0, 0.02)),
        "size": rng.choice((140_000, 1_100_000, 1_100_000)),
        "upload": 0.5,
        "persist": "always",
    }
    latest = {"end": "pointer", "pointer": "latest", "pattern": "step_{}"}
    return JobHabits(rng, **habits | rng.choice(({}, {}, {"has_commit": True}, latest)) | chosen)


def _varied(habits, **changes):
    habits = copy.copy(habits)
    vars(habits).update(changes)
    return habits


def final_model(seed):
    rng = random.Random(f"final model {seed}")
    habits = _habits(rng, parts=rng.choice((["model", "optim"], ["model", "optim", "ema"])))
    process, ends_s, count = SavingProcess(habits, rng), [], rng.randint(1, SAVES)
    for save in range(1, count + 1):
        process.sleep(PAUSE_S)
        ends_s.append(process.save(save))
    process.sleep(rng.choice((2, 30, PAUSE_S)))
    process.habits = last = _varied(habits, parts=["model"], state=rng.choice(("", habits.state)))
    ended_s = process.save(count + 1, rotates=False)
    process.outputs |= {path: contents for path, (contents, _) in last.files(count + 1).items()}
    for path in rng.sample(REPORTS, rng.randint(0, 2)):
        process.sleep(rng.choice((0, 0.5, 5, 25)))
        process.write_output(rng.choice(("", habits.home)) + path)
    job = Job([habits], [*ends_s, ended_s], is_finished=True)
    return Workload(seed, [process], [job], [], since_s=ended_s, is_declared=habits.is_declared)


def outputs(seed):
    rng = random.Random(f"outputs {seed}")
    habits = _habits(rng)
    process, ends_s, risky_s = SavingProcess(habits, rng), [], []
    pattern = rng.choice((*OUTPUTS, _word(rng) + "_{}.dat", "{1}.bin"))
    place, gap_s = rng.choice(("before", "inside", "after")), rng.choice((0, 0, 0.5, 5))
    home = rng.choice(("", habits.home))
    for save in range(1, SAVES + 1):
        path = home + pattern.format(save * habits.stride, _word(rng))
        process.sleep(PAUSE_S)
        began_s = process.now_s
        if place == "before":
            process.write_output(path)
            process.sleep(gap_s)
        ends_s.append(process.save(save, output=path if place == "inside" else None))
        if place == "after":
            process.sleep(gap_s)
            process.write_output(path)
        risky_s.append((began_s, process.now_s))
    jobs = [Job([habits], ends_s)]
    return Workload(
        seed, [process], jobs, risky_s, since_s=ends_s[0], is_declared=habits.is_declared
    )


def trials(seed):
    rng = random.Random(f"trials {seed}")
    habits, is_forked = _habits(rng), rng.random() < 0.5
    home = rng.choice((habits.home, habits.home, "backup/", "sweep/fold_{}/"))
    result = rng.choice(("", "", "result_{}.json", "fold{}_final.pt", _word(rng) + "{}.bin"))
    first_s, count = rng.choice((5, PAUSE_S, PAUSE_S)), rng.randint(1, 3)
    processes, jobs, risky_s, deleted, since_s, now_s = [], [], [], set(), 0, 0
    for trial in range(3):
        own = _varied(habits, home=home.format(trial), tag=f" of trial {trial}")
        process, ends_s = SavingProcess(own, rng, trial * is_forked, now_s), []
        for save in range(1, count + 1):
            process.sleep(first_s if save == 1 else PAUSE_S)
            ends_s.append(process.save(save))
        risky_s += [(now_s + first_s, ends_s[0])] * bool(trial)
        process.sleep(rng.choice((0.1, 3, 30)))
        until_s = process.now_s if trial < 2 else math.inf
        jobs.append(Job([own], ends_s, span_s=(since_s, until_s), deleted=frozenset(deleted)))
        processes.append(process)
        if trial == 2:
            break
        deleted |= {
            call.argument for call in process.calls if call.kind == "close" and call.argument.size
        }
        process.delete_saves()
        if result:
            process.write_output(result.format(trial))
        if is_forked:
            process.exit()
        since_s, now_s = until_s, process.now_s
    return Workload(seed, processes, jobs, risky_s, since_s=0, is_declared=habits.is_declared)


def early_state(seed):
    rng = random.Random(f"early state {seed}")
    habits = _habits(rng, state="")
    process, ends_s, risky_s = SavingProcess(habits, rng), [], []
    path = rng.choice(("", habits.home)) + rng.choice(("state.json", "state.json", "trainer.json"))
    counts = rng.choice(((1, 0), (1, 0), (0, 1), (1, 1), (2, 0), (0, 2)))
    before_s, after_s = ([rng.choice((0.1, 2, 5, 15)) for _ in range(count)] for count in counts)
    if rng.random() < 0.4:
        process.write_state(path, 0)
    for save in range(1, SAVES + 1):
        process.sleep(PAUSE_S)
        began_s = process.now_s
        for version, gap_s in enumerate(before_s):
            process.write_state(path, save, version)
            process.sleep(gap_s)
        ended_s = process.save(save)
        for version, gap_s in enumerate(after_s, len(before_s)):
            process.sleep(gap_s)
            process.write_state(path, save, version)
            ended_s = process.now_s
        ends_s.append(ended_s)
        risky_s.append((began_s, ended_s))
    jobs, is_declared = [Job([habits], ends_s, path)], habits.is_declared and not after_s
    return Workload(seed, [process], jobs, risky_s, since_s=ends_s[0], is_declared=is_declared)


def in_step(seed, *, loses_node=False):
    rng = random.Random(f"in step {seed}")
    top, has_driver, is_serial = rng.choice(("", "run/")), rng.random() < 0.3, rng.random() < 0.5
    is_together = rng.random() < 0.25  # in one directory, so no process has a marker of its own
    bare = {"layout": rng.choice(("files", "fixed")), "has_commit": False, "end": "", "state": ""}
    habits = _habits(rng, rotates="after", **(bare if is_together else {}))
    savers = []
    for number in range(rng.randint(2, 3)):
        home = top if is_together else f"{top}{_word(rng)}/"
        parts = [_word(rng) for _ in range(rng.randint(1, 2))]
        savers.append(SavingProcess(_varied(habits, home=home, parts=parts), rng, number))
    driver, state = (
        SavingProcess(habits, rng, len(savers)),
        top + rng.choice(("state.json", "latest")),
    )
    gap_s, ends_s, risky_s, now_s = rng.choice((0, 0.5, 3)), [], [], 0
    for save in range(1, SAVES + 1):
        began_s = now_s = now_s + PAUSE_S
        for saver in savers:
            saver.sleep_until(now_s + gap_s if is_serial else began_s + rng.uniform(0, 0.3))
            now_s = max(now_s, saver.save(save, rotates=not has_driver))
        if has_driver:
            driver.sleep_until(now_s + gap_s)
            driver.write_state(state, save)
            now_s = driver.now_s
            for saver in savers:
                driver.rotate_for(saver, save)
        ends_s.append(now_s)
        risky_s.append((began_s, now_s))
    job, has_launcher = (
        Job([one.habits for one in savers], ends_s, state * has_driver),
        rng.random() < 0.6,
    )
    return Workload(
        seed, savers + [driver] * has_driver, [job], risky_s, since_s=ends_s[0],
        is_declared=habits.is_declared and has_launcher, has_launcher=has_launcher,
        is_spread=True, loses_node=loses_node,
    )  # fmt: skip


def siblings(seed, *, loses_node=False):
    """Each save is one file, so that a broken one is always proof."""
    rng = random.Random(f"siblings {seed}")
    layout, name = rng.choice(("files", "fixed")), rng.choice(("model", _word(rng)))
    habits = _habits(
        rng, layout=layout, parts=[name], state="", end="", has_commit=False, rotates="after"
    )
    pattern, processes, jobs = rng.choice(("runs/seed_{}/", "runs/{1}/", "{1}/")), [], []
    for number, pace in enumerate(rng.sample((0.43, 0.71, 1, 1.37), rng.randint(2, 3))):
        own = _varied(habits, home=pattern.format(number, _word(rng)), tag=f" of job {number}")
        processes.append(process := SavingProcess(own, rng, number))
        ends_s = []
        for save in range(1, SAVES + 1):
            process.sleep(pace * PAUSE_S)
            ends_s.append(process.save(save))
        jobs.append(Job([own], ends_s, top=own.home))
    opens = (call for one in processes for call in one.calls if call.kind == "open")
    return Workload(
        seed, processes, jobs, [(call.at_s, call.at_s) for call in opens],
        since_s=max(job.ends_s[0] for job in jobs), is_declared=False,
        has_launcher=rng.random() < 0.5, is_spread=True, loses_node=loses_node,
    )  # fmt: skip


WORKLOADS = {
    "final-model": final_model,
    "outputs": outputs,
    "trials": trials,
    "early-state": early_state,
    "in-step": in_step,
    "in-step-lost": functools.partial(in_step, loses_node=True),
    "siblings": siblings,
    "siblings-lost": functools.partial(siblings, loses_node=True),
}
