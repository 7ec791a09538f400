"""One round takes the store from one cut to the next: wait for a cut, plan, stage, switch, record.

A *cut* is the job's files at one instant between two saves. A *difference* is a name whose file is not as the store has
it. A round serves one *unit*: the mount of a job, or else a top-level directory. The *keeper* protects the last safe
checkpoint. replicator.writeback.publisher builds the steps anew for each round, and starts the rounds.
"""

import trio

from fs.storage.retry import KeyRefused
from replicator.writeback.context import RETRY_S, CutOutdated
from replicator.writeback.cutting.cutter import Cutter
from replicator.writeback.planning.planner import Planner
from replicator.writeback.recording import Recorder
from replicator.writeback.staging.stager import Stager
from replicator.writeback.switching.switch import Switch
from replicator.writeback.switching.trashing import Trashing
from replicator.writeback.transfer.unsure_keys import UnsureKeys


async def run_round(
    unit: str,
    unsure: UnsureKeys,
    cutter: Cutter,
    planner: Planner,
    trashing: Trashing,
    stager: Stager,
    switch: Switch,
    recorder: Recorder,
) -> bool:
    """Returns whether the next round follows at once. Otherwise it waits for a change, or for some seconds."""
    # After a lost reply, nobody knows whether the store has step_2.pt. No plan may build on a guess.
    if keys := unsure.of(unit):
        await unsure.ask_store(keys)
        return True
    try:
        # 1. Wait for a cut, so that the store never mixes shard_0.pt of one save with shard_1.pt of the next.
        # Large files that are closed already travel meanwhile. Open files, such as logs, join the cut as snapshots.
        choice = await cutter.wait(meanwhile=stager.parts.send_early)
        if choice is None:
            return True  # other work comes first, such as a recovery
        cut = await cutter.take(choice, stager.contents.read_pointers)
        if cut is None:
            return True  # it would replace an earlier job's checkpoint; the keeper reads its manifest first

        # 2. Plan which differences go, and in which order. `latest` must not get there before the step_2/ that it
        # names, so such pointers are read first. *held* has the reason of each difference that must wait.
        unreadable = await stager.read_cut(cut)
        held = await cut.add_holds(await planner.hold_by_rules(unit, cut.changes), unreadable)
        while True:
            # If the cut lacks a file that the job has synced, such as data.db, the job's later changes wait too.
            held = cut.order.behind_missing(cut.changes) | held
            plan = await planner.plan(cut.changes, held)
            # The objects of `rm -r run` leave only when the trash has them. Large ones get there in the background.
            if uncopied := await trashing.take(plan):
                held |= uncopied
                continue

            # 3. Stage the contents in the store, where no reader sees them yet. All are pinned (kept open) before
            # any is sent, because the job may delete step_2/ meanwhile. These calls return the files that
            # cannot go now: their contents are missing, or they follow weights that are held, as step_2/done does.
            missing = await stager.pin(cut, plan) or await planner.hold_followers(plan)
            if not missing:
                series = await recorder.note_plan(cut, plan)  # for `status` and the keeper
                await switch.spares.copy_ahead(plan)  # the old last.pt, or a renamed step_2/
                missing = await stager.send(plan)
            if not missing:
                break
            stager.require_cut_without(cut, missing)  # CutOutdated if half a save would be left
            held |= missing  # plan again without them
        if stager.leave_to_next_round(cut):
            return True  # nothing showed yet where this job's saves end, and its first save has gone on

        # 4. Switch the names. The slow work is done, so the store is between two cuts only briefly. A record of the
        # intended changes (the *intent*) lets the next mount finish them after a crash.
        switched = await switch.to_cut(cut, plan, series)

        # 5. Record the cut. This releases step_1/, which a task of the publisher deletes once the manifest names
        # step_2/. Await nothing before it: the intent stays only while released objects are left, so it would end
        # too early, and after a crash no mount would finish those deletions.
        recorder.note_published(cut, plan, switched)
        # The switch has copied some files, such as .metadata, from temporary objects.
        await stager.parts.temporary.delete()  # after an error, the publisher removes them later
        return switched.has_changed
    except CutOutdated, KeyRefused:
        # The job, a recovery or another program was faster, or the store refuses a file. So take a new cut.
        await trio.sleep(RETRY_S)
        return True
    finally:
        cutter.close()
        stager.close()
        switch.spares.close()
        recorder.close()
