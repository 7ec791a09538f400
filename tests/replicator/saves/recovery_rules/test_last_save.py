"""Each rule of saves.recovery_rules.last_save from both sides, and the processes that are no part of a job."""

from signal import SIGKILL, SIGTERM

import pytest

from fs.checkpoints.judge import FileVerdict
from fs.checkpoints.names import recognise
from fs.checkpoints.records import replace
from fs.writers.writes import NODE_LOST, SECOND_NS, Kind, Write, Writer
from replicator.saves.recovery_rules.comparison import Facts
from replicator.saves.recovery_rules.jobs import job_of
from replicator.saves.recovery_rules.last_save import decide
from replicator.saves.recovery_rules.partners import with_partners
from tests.replicator.saves.recovery_rules.replay import Call, Pace, Replay

FAILURE = 1 << 8
PAIR, STEP = "model.pt optim.pt", "step_#/model.pt step_#/optim.pt"
CUT, WHOLE = FileVerdict("it is cut off", is_proof=True), FileVerdict(is_whole=True)


def played(*saves):
    """Plays saves that are a minute apart.

    Words: `a.pt`, `a.pt...` (left open), `...a.pt` (closed now), `-a.pt`, `a>b`, `1:a.pt` (process 1), `9s`.
    """
    replay = Replay(Pace(0))
    for number, save in enumerate(saves, 1):
        for word in f"60s {save}".replace("#", str(number)).split():
            process, _, name = word.rpartition(":")
            key, _, target = f"run/{name.strip('.-')}".partition(">")
            size = 0 if key.endswith("done") else 99 if "json" in key else 1 << 20
            call = Call(int(process or 0), "open", key, size=size)
            if word[:-1].isdigit():
                replay.now_ns += int(word[:-1]) * SECOND_NS
                continue
            if name[0] in ".-":
                replay.save([call._replace(name="close" if name[0] == "." else "delete")])
                continue
            replay.save([call] if word.endswith("...") else [call, call._replace(name="close")])
            if target:
                replay.save([call._replace(name="move", target=f"run/{target}")])
    return replay


def judged(
    replay, status, after_s=1, *, verdicts=None, lost="", running=(), accepted_ns=0, **first
):
    """*first*: fields of the first process."""
    writers = replay.end(status, after_s)
    writers[0, 0] = replace(writers[0, 0], **first)
    for process in running:
        writers[0, process] = replace(writers[0, process], status=0, ended_ns=0)
    job = job_of(writers[0, 0], writers, recognise)
    files = {
        key.removeprefix("run/"): file for save in job.saves for key, file in save.files.items()
    }
    known = {files[name]: verdict for name, verdict in (verdicts or {}).items()}
    decision = decide(job, Facts(known, set(map(files.get, lost.split())), accepted_ns=accepted_ns))
    assert decision.reason
    return decision


def decided(*arguments, **options):
    """Returns the decision if it undoes something."""
    decision = judged(*arguments, **options)
    return decision if decision.writes else None


def is_doubted(decision):
    assert not decision.writes
    return decision.is_doubt


def undone(decision):
    return decision and " ".join(write.key.removeprefix("run/") for write in decision.writes)


@pytest.mark.parametrize(
    ("usual", "last", "status", "after_s", "rule"),
    [
        (PAIR, "model.pt optim.pt...", SIGKILL, 1, "certain"),
        (PAIR, "model.pt optim.pt...", SIGTERM, 600, "certain"),
        (PAIR, "export.pt...", SIGKILL, 1, None),
        (PAIR, "model.pt", FAILURE, 4, "doubt"),
        (PAIR, "model.pt", SIGKILL, 6, "doubt"),
        (PAIR, "model.pt", 0, 1, None),
        (PAIR, "model.pt final.pt", FAILURE, 1, "doubt"),
        ("model.pt 9s optim.pt", "model.pt", SIGKILL, 20, "doubt"),
        (STEP, "step_#/state.pt", FAILURE, 1, None),
        ("last.pt best.pt", "last.pt", SIGKILL, 1, None),
        ("best_lr/a.pt best_lr/b.pt", "best_lr/a.pt", SIGKILL, 1, "doubt"),
        ("epoch_#.pt last.pt", "last.pt", FAILURE, 1, None),
        ("epoch_#.pt last.pt", "epoch_#.pt", FAILURE, 1, "doubt"),
        ("step_#.pt 9s preds_#.npz", "step_#.pt", FAILURE, 1, None),
        ("step_#.pt metrics_#.json", "step_#.pt", SIGKILL, 1, None),
        ("last.pt", "milestone.pt last.pt...", SIGKILL, 1, "certain"),
        (PAIR, "final.pt model.pt optim.pt...", SIGKILL, 1, "certain"),
        ("last.pt step.json", "last.pt", SIGKILL, 1, "doubt"),
        ("last.pt step.json", "last.pt", NODE_LOST, 1, "doubt"),
        ("last.pt step.json", "last.pt", SIGTERM, 1, "doubt"),
        ("last.pt step.json", "last.pt", 143 << 8, 1, "doubt"),
        ("last.pt step.json", "last.pt", SIGKILL, 6, "doubt"),
        (f"{STEP} 4s step_#/metrics.json", STEP, SIGKILL, 2, None),
    ],
)
def test_each_rule_acts_only_on_its_proof(usual, last, status, after_s, rule):
    decision = judged(played(usual, usual, usual, last), status, after_s)
    assert (
        decision.evidence if decision.writes else "doubt" if decision.is_doubt else None
    ) == rule


def test_the_reason_names_process_end_and_file():
    decision = decided(played(PAIR, "model.pt optim.pt..."), SIGKILL)
    assert (
        decision.reason == "process 100 (python) was killed by SIGKILL while run/optim.pt was open"
    )


def test_a_first_save_has_no_precedent():
    assert not decided(played("model.pt optim.pt..."), SIGKILL)


def test_a_lost_file_undoes_a_save_that_the_job_outlived():
    replay = played(*["#/model.pt #/done.json"] * 3)
    assert undone(decided(replay, NODE_LOST, 50, lost="3/model.pt")) == "3/model.pt 3/done.json"
    assert not decided(replay, NODE_LOST, 50)
    for status in (0, NODE_LOST):
        assert (
            decided(replay, status, 50, lost="3/model.pt").reason
            == "no copy of run/3/model.pt is left"
        )


def test_a_whole_file_may_be_left_open():
    assert not decided(played(PAIR, PAIR, PAIR + "..."), SIGKILL, verdicts={"optim.pt": WHOLE})


def test_a_format_is_proof_only_if_it_is_new():
    replay, last = played(STEP, STEP, STEP), {"step_3/optim.pt": CUT}
    assert undone(decided(replay, 0, verdicts=last)) == STEP.replace("#", "3")
    assert decided(replay, SIGKILL, 600, verdicts=last)
    assert not decided(replay, SIGKILL, verdicts=last | {"step_2/optim.pt": CUT})


@pytest.mark.parametrize(
    ("index", "is_undone"),
    [("model/.metadata", False), ("model/__1.metadata", False), ("optim/.metadata", True)],
)
def test_an_index_confirms_an_empty_shard(index, is_undone):
    save = f"step_#/model/__0_0.distcp step_#/model/__1_0.distcp step_#/{index} step_#/rng.pt"
    replay = played(save, save, save)
    writes = replay.end(0, 1)[0, 0].writes
    emptied = (replace(one, size=0) if "3/model/__1_0" in one.key else one for one in writes)
    decision = decided(played(save, save, save), 0, writes=tuple(emptied))
    assert bool(decision) == is_undone


def test_a_random_name_is_no_new_kind_of_save():
    first = "tmpk2x_qz7w>model.pt tmpw9rjj0ly>optim.pt"
    replay = played(first, "tmpzzq1m_ou>model.pt tmphh4ypwn_")
    assert undone(decided(replay, FAILURE)) == "model.pt"


def test_only_the_torn_shard_of_a_data_set_moves():
    replay = played("shard_1.bin", "shard_2.bin", "shard_3.bin shard_4.bin...")
    assert undone(decided(replay, SIGKILL)) == "shard_4.bin"


def test_another_job_in_the_directory_keeps_its_save():
    both = "1:resnet.pt 2s vit.pt"
    assert undone(decided(played(both, both, both + "..."), SIGKILL, running=[1])) == "vit.pt"


def test_a_killed_evaluator_leaves_the_weights_alone():
    both = "1:step_#/model.pt 9s step_#/predictions.pt"
    decision = decided(played(both, both, both + "..."), SIGKILL, running=[1])
    assert undone(decision) == "step_3/predictions.pt"


@pytest.mark.parametrize(("read", "is_undone"), [("w0", True), ("w1", False)])
def test_the_result_of_a_sibling_is_no_precedent(read, is_undone):
    parent = Writer((0, 9), 9, "python", 1, loaded=(f"run/{read}/model.pt",))
    children = played("1:w1/model.pt w2/model.pt...").end(FAILURE, 1).values()
    writers = {one.id: replace(one, parent=parent.id) for one in children} | {parent.id: parent}
    assert bool(decide(job_of(writers[0, 0], writers, recognise), Facts()).writes) == is_undone


def test_a_file_that_the_job_has_left_out_before_is_optional():
    both = ["last.pt min_loss.pt"]
    assert not is_doubted(judged(played(*both, "last.pt", *both * 3, "last.pt"), FAILURE))
    assert is_doubted(judged(played("last.pt", *both * 3, "last.pt"), FAILURE))


@pytest.mark.parametrize(
    ("wait_s", "status", "is_doubt"),
    [(2, SIGKILL, True), (5, SIGKILL, False), (2, FAILURE, True)],
)
def test_a_wait_between_two_files_excuses_no_kill(wait_s, status, is_doubt):
    replay = played(*["model.pt 4s optim.pt"] * 3, "model.pt")
    accepted_ns = replay.now_ns + wait_s * SECOND_NS
    assert is_doubted(judged(replay, status, 6, accepted_ns=accepted_ns)) == is_doubt


@pytest.mark.parametrize(("read", "is_doubt"), [("0/optim.pt", True), ("shard_0.bin", False)])
def test_data_with_the_number_of_a_save_is_no_precedent(read, is_doubt):
    loaded = "run/0/model.pt", f"run/{read}"
    assert is_doubted(judged(played("1/model.pt"), FAILURE, loaded=loaded)) == is_doubt


@pytest.mark.parametrize(
    ("handler", "is_undone"),
    [("step_9/model.pt step_9/optim.pt", False), ("step_9/model.pt", True), ("best.pt", True)],
)
def test_a_whole_save_stays_if_it_has_overtaken_another(handler, is_undone):
    replay = played(STEP, STEP, STEP, f"step_#/model.pt... 3s {handler}")
    assert bool(decided(replay, 143 << 8)) == is_undone


@pytest.mark.parametrize(
    ("gap_s", "last", "wanted"),
    [
        (55, "a.pt", None),
        (55, "a.pt 55s b.pt...", "b.pt"),
        (30, "a.pt", None),
        (30, "a.pt 30s b.pt...", "a.pt b.pt"),
    ],
)
def test_slots_that_take_turns_are_saves_of_their_own(gap_s, last, wanted):
    assert undone(decided(played(*[f"a.pt {gap_s}s b.pt"] * 3, last), SIGKILL)) == wanted


@pytest.mark.parametrize(
    ("late", "is_undone"), [("preds_#.npz", False), ("critic.pt", True), ("step_#/x.pt", True)]
)
def test_lost_predictions_are_no_part_of_the_save(late, is_undone):
    replay = played(*[f"{STEP} 9s {late}"] * 3)
    decision = decided(replay, NODE_LOST, lost=late.replace("#", "3"))
    assert bool(decision) == is_undone


def test_a_slow_rank_is_no_slot():
    replay = played(*["rank_0.pt 55s 1:rank_1.pt"] * 3, "rank_0.pt 55s 1:rank_1.pt...")
    assert undone(decided(replay, SIGKILL)) == "rank_0.pt rank_1.pt"


@pytest.mark.parametrize(("after_s", "is_doubt"), [(-1, True), (1, False)])
def test_a_parent_that_cleans_up_after_a_death_begins_no_save(after_s, is_doubt):
    replay = played("last.pt")
    (child,) = replay.end(SIGKILL, 30).values()
    times_ns = child.writes[0].began_ns - 1, child.ended_ns + after_s * SECOND_NS
    removals = tuple(Write((0, 9), Kind.DELETE, "run/last.pt", ns, ns) for ns in times_ns)
    parent = Writer((0, 9), 9, "python", 1, writes=removals)
    child = replace(child, parent=parent.id)
    job = job_of(child, {one.id: one for one in (child, parent)}, recognise)
    assert is_doubted(decide(job, Facts())) == is_doubt


@pytest.mark.parametrize(("status", "is_doubt"), [(NODE_LOST, True), (0, False)])
def test_a_finished_copy_is_no_precedent_for_its_shell(status, is_doubt):
    (child,) = played("step_2/model.pt").end(status, 1).values()
    born_ns, loaded = child.writes[0].began_ns, ("run/step_1/model.pt", "run/step_1/optim.pt")
    child = replace(child, parent=(0, 9), born_ns=born_ns, loaded=loaded)
    shell = Writer((0, 9), 9, "bash", 1, ended_ns=child.ended_ns, status=NODE_LOST)
    job = job_of(shell, {one.id: one for one in (child, shell)}, recognise)
    assert is_doubted(decide(job, Facts())) == is_doubt


def test_the_workers_of_a_pool_are_no_helpers_of_their_parent():
    workers = played("t_0.bin 1:t_1.bin t_2.bin 1:t_3.bin").end(SIGKILL, 1).values()
    parent = Writer(
        (0, 9), 9, "python", 1, ended_ns=max(one.ended_ns for one in workers), status=FAILURE
    )
    writers = {
        one.id: replace(one, parent=parent.id, born_ns=one.writes[0].began_ns) for one in workers
    }
    assert not job_of(parent, writers | {parent.id: parent}, recognise).saves


def test_resumed_ranks_are_no_helpers_of_their_launcher():
    ranks = played("step_2/rank_0.pt 1:step_2/rank_1.pt").end(NODE_LOST, 1).values()
    parent = Writer(
        (0, 9), 9, "torchrun", 1, ended_ns=max(one.ended_ns for one in ranks), status=NODE_LOST
    )
    resumed = {"parent": parent.id, "loaded": ("run/step_1/rank_0.pt",)}
    writers = {one.id: replace(one, born_ns=one.writes[0].began_ns, **resumed) for one in ranks}
    assert not job_of(parent, writers | {parent.id: parent}, recognise).saves


@pytest.mark.parametrize(
    ("last", "work_s", "is_helper"),
    [
        ("model.pt 1:optim.pt", 0, True),
        ("model.pt 30s 1:probe.pt", 0, False),
        ("model.pt 30s 1:probe.pt", 30, False),
    ],
)
def test_a_child_helps_only_if_it_writes_at_once_and_during_a_save(last, work_s, is_helper):
    parent, child = played("model.pt", last).end(SIGKILL, 1).values()
    born_ns = child.writes[0].began_ns - work_s * SECOND_NS
    child = replace(child, parent=parent.id, born_ns=born_ns)
    job = job_of(parent, {one.id: one for one in (parent, child)}, recognise)
    assert bool(job.helpers) == is_helper


@pytest.mark.parametrize(("accepted_ns", "is_undone"), [(0, True), (2**62, False)])
def test_a_wait_confirms_a_save_without_its_marker(accepted_ns, is_undone):
    replay = played(*[f"{STEP} step_#/trainer_state.json"] * 3, STEP)
    assert bool(decided(replay, NODE_LOST, 60, accepted_ns=accepted_ns)) == is_undone


@pytest.mark.parametrize(("open_s", "is_doubt"), [(0, True), (1, False)])
def test_a_file_that_stays_open_across_weights_is_in_no_save(open_s, is_doubt):
    first = f"step.json... {open_s}s a.pt... b.pt... ...step.json ...a.pt ...b.pt"
    assert is_doubted(judged(played(first, "a.pt b.pt"), SIGKILL)) == is_doubt


def test_predictions_that_are_lost_while_open_stay():
    usual = f"{STEP} step_#/preds.npz"
    assert not decided(played(usual, usual, usual + "..."), NODE_LOST, lost="step_3/preds.npz")


@pytest.mark.parametrize(("last", "wanted"), [("5/done", "5/model.pt 5/done"), ("5/a.json", None)])
def test_the_marker_of_a_copy_leaves_with_its_lost_weights(last, wanted):
    replay = played(f"5/ema.pt 5/model.pt {last}")
    assert undone(decided(replay, 0, lost="5/model.pt")) == wanted


def test_no_recovery_waits_for_the_shell_of_a_rank():
    first, second = played("step_2/rank_0.pt 1:step_2/rank_1.pt...").end(SIGKILL, 1).values()
    shell = Writer((0, 9), 9, "bash", 1)
    second = replace(second, parent=shell.id, born_ns=first.writes[0].began_ns)
    job = job_of(first, {one.id: one for one in (first, second, shell)}, recognise)
    assert job.writers == [first, second] and not job.awaited


@pytest.mark.parametrize(("name", "is_partner"), [("last.pt", False), ("optim.pt", True)])
def test_a_restarted_job_is_no_partner_of_the_dead_one(name, is_partner):
    replay = played("2:last.pt 2:optim.pt", f"last.pt... 1:{name}")
    dead, other, _ = replay.end(SIGKILL, 1).values()
    loaded = "run/last.pt", "run/optim.pt"
    dead, other = replace(dead, loaded=loaded), replace(other, loaded=loaded, status=0)
    decision = decide(job_of(dead, {dead.id: dead, other.id: other}, recognise), Facts())
    assert len(with_partners(decision, [other], recognise, replay.now_ns).writes) == 1 + is_partner


@pytest.mark.parametrize(("each", "is_partner"), [(1, True), (2, False)])
def test_a_process_with_more_checkpoints_is_no_partner(each, is_partner):
    theirs = [" ".join(f"1:b/step_#{one}/model.pt" for one in range(each))] * 3
    own = [f"a/step_#/model.pt{end}" for end in ("", "", "...")]
    replay = played(*map(" ".join, zip(theirs, own, strict=True)))
    writers = {one.id: one for one in replay.end(NODE_LOST, 1).values()}
    dead, other = (replace(writers[0, one], launchers=("job 7",)) for one in (0, 1))
    decision = decide(job_of(dead, {dead.id: dead}, recognise), Facts())
    writes = with_partners(decision, [other], recognise, replay.now_ns).writes
    assert {one.key.split("/")[1] for one in writes} == {"a", "b" if is_partner else "a"}


def test_a_rank_is_no_evaluator_because_its_child_is_one():
    both = "model.pt 1:optim.pt"
    first, second, child = played(both, f"{both} 2:eval.json", "model.pt").end(SIGKILL, 1).values()
    born_ns, loaded = child.writes[0].began_ns, ("run/model.pt", "run/optim.pt")
    child = replace(child, parent=first.id, born_ns=born_ns, loaded=loaded)
    job = job_of(first, {one.id: one for one in (first, second, child)}, recognise)
    decision = decide(job, Facts())
    assert is_doubted(decision) and decision.key == "run/optim.pt"


def test_reason_names_the_marker_of_a_save_that_is_only_a_directory():
    replay = played(*3 * ["step_#/__0_0.distcp step_#/.metadata"], "")
    replay.save([Call(0, "mkdir", "run/step_4")])
    assert decided(replay, NODE_LOST).reason.endswith("written run/step_4/.metadata")
