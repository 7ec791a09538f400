"""Plays a generated job on the virtual clock, with real workers and a slow store like S3."""

import os
import random

from fs.checkpoints.aside import original_key
from fs.checkpoints.names import ASIDE
from fs.storage.base import HIDDEN
from tests.cluster.generated.oracle import StateOracle
from tests.cluster.generated.trees import DIRECTORY, UNREADABLE, BeingWritten, Contents
from tests.cluster.generated.workload import NODES
from tests.cluster.generated.workload_oracle import WorkloadOracle
from tests.support.virtual import network
from tests.support.virtual.cluster import run
from tests.support.virtual.writer import Process

LOSSES = "all", "one", "job", "nothing"
RULES = "amazon", "ceph"
VOID_COMPLETION, FALSELY_DURABLE = "completes a void upload", "durable, but not in the bucket"
FALSELY_SAFE = "a declared save counts before its end"
HELD_BACK = "a declared save waits for more than its upload"
DESTROYS, UNNAMED = "whole weights are neither in place nor stored aside", "moves weights unnamed"
PEERS_FASTER = COPIES_FASTER = 10  # than the store
RESTART_S, PATIENCE_S = 20, 40
UNCOPIED_S = 20  # a file of a workload has a second copy this long after its close
# A store that needs this share of a pause for a save has it after this time: a rotation delays a cut by 2 s.
FAST_UPLOAD, UPLOAD_S = 0.002, 5


def simulate(
    script, loss, nodes=None, *, is_traced=False, is_one_unit=False, rules="amazon", **options
):
    """Returns a judgement for each place in which a restarted job could look. *is_one_unit*: as under `run`.

    With the option *seed*, the same job meets another order of events.
    """
    nodes = nodes or (3 if loss == "one" else 1)
    done = len(script.calls) if loss == "nothing" else script.stop
    of_bucket = set()

    async def story(cluster):
        cluster.store.is_like_ceph = rules == "ceph"
        return await Play(cluster, script, of_bucket).run(loss, nodes, done, is_one_unit)

    views = run_script(
        story, script, nodes, is_traced=is_traced, has_weather=rules == "amazon", **options
    )
    oracle = StateOracle(script)
    judged = {
        place: oracle.judge(oracle.identify(found), done, has_lost_files=loss != "job")
        for place, found in views.items()
    }
    next(iter(judged.values())).faults.extend(sorted(of_bucket))
    return judged


def simulate_workload(script, *, is_traced=False):
    """Returns the faults of a workload after its failure."""
    faults, loss = set(), "one" if script.loses_node else "job"
    nodes = NODES if script.is_spread else 1

    async def story(cluster):
        return await WorkloadPlay(cluster, script, faults).run(loss, nodes, script.stop, False)

    found = run_script(story, script, nodes, is_traced=is_traced)["mount"]
    oracle, recent = WorkloadOracle(script), script.last_closes(UNCOPIED_S)
    contents = {call.argument for call in recent}
    lost = {path for path, one in oracle.states[script.stop].items() if one in contents}
    return oracle.faults(oracle.identify(found), lost) + sorted(faults)


def passing_faults(script, nodes=None, *, is_one_unit=False):
    """Returns the faults that the bucket has at any moment of a whole job, under Ceph's rules.

    Amazon's errors and slow copies shift the uploads, so the same loss hits another moment of them.
    """
    oracle, faults, nodes = StateOracle(script), set(), nodes or 1

    async def story(cluster):
        store, play, judged = cluster.store, Play(cluster, script, set()), {}
        store.is_like_ceph = True

        def judge():
            etags = {
                key: one.etag for key, one in store._objects.items() if not key.startswith(HIDDEN)
            }
            if etags != judged:
                judged.clear()
                judged.update(etags)
                tree = oracle.identify({key: store._objects[key].data for key in etags})
                faults.update(oracle.judge(tree, play.done).faults)

        cluster.on_store_request = judge
        await play.run("all", nodes, len(script.calls) - 1, is_one_unit)

    run_script(story, script, nodes, is_traced=False)
    return faults


def run_script(story, script, nodes, **options):
    rules = [rule] if (rule := script.habits.rule()) else []
    options |= {"cluster": ""} if nodes == 1 else {}
    return run(story, has_store=True, rules=rules, **{"seed": script.seed} | options)


class Play:
    def __init__(self, cluster, script, faults):
        """*faults*: a set, which gets those of the bucket and the keeper."""
        self._cluster, self._script, self._faults = cluster, script, faults
        self._bytes_per_s = script.save_bytes / (script.habits.upload * script.pause_s)
        cluster.network.copy_bytes_per_s = COPIES_FASTER * self._bytes_per_s
        self._files = {}
        self.done = 0  # calls
        self._begun_ns = {}  # by save: the time of its first weights
        self._is_slow = True
        cluster.network.transfer = self._transfer

    async def _transfer(self, link, size):
        """Sends slices, so that transfers share a link, and end with their node."""
        cluster, script, worker = self._cluster, self._script, network.current.get()
        bytes_per_s = self._bytes_per_s * (PEERS_FASTER if link == network.PEERS else 1)
        while size > network.UNMETERED_BYTES and worker.is_alive and self._is_slow:
            async with cluster.network._in_use[link]:
                if self._is_slow:
                    await cluster.sleep(min(size, script.habits.size) / bytes_per_s)
            size -= script.habits.size
        await cluster.network.travel()
        cluster.clock.touch()

    def _start(self, node):
        return Process(node)

    async def until_failure(self, count, done, is_one_unit=False):
        """Plays some calls on a number of nodes. Returns those, and the running processes."""
        cluster, script = self._cluster, self._script
        nodes = [await cluster.add() for _ in range(count)]
        for node in nodes:
            node.parts.uploads.differences.is_one_unit = is_one_unit
        if count > 1:
            await cluster.elected()
        for node in nodes if script.habits.force == "ram" else ():
            node.parts.copies.on_pressure(True, False)
        random.Random(script.seed).shuffle(nodes)
        early = (number for number in range(script.processes) if number not in script.born_s)
        processes = {number: self._start(nodes[number % count]) for number in early}
        now_s = 0
        for call in script.calls[:done]:
            await self._pause(call.at_s - now_s)
            now_s = call.at_s
            if call.process not in processes:
                processes[call.process] = self._start(nodes[call.process % count])
            self._check_keeper()
            if call.kind == "open" and call.argument.size and "best" not in call.path:
                self._begun_ns.setdefault(call.argument.save, cluster.clock.time_ns())
            cluster.trace("job:", call.process, call.kind, call.path, call.argument or "")
            await self._make(processes[call.process], call)
            self.done += 1
            if call.kind in ("kill", "exit"):
                del processes[call.process]
        await self._pause(max(0, script.fails_at_s - now_s))
        self._check_bucket()
        self._check_keeper()
        return nodes, processes

    async def run(self, loss, count, done, is_one_unit):
        cluster, script = self._cluster, self._script
        nodes, processes = await self.until_failure(count, done, is_one_unit)
        await self.end(loss, nodes, processes)
        await cluster.sleep(RESTART_S)
        if loss in ("one", "job"):
            found = await self.read(cluster.reachable()[0])
            if loss == "job" and script.habits.persist == "always":
                self._check_aside(found)
            return {"mount": found}
        stored = {key: one.data for key, one in cluster.store._objects.items()}
        return {"store": stored, "new mount": await self.read(await cluster.add(cluster=""))}

    async def _pause(self, length_s):
        """Sleeps. A fast store must get the last declared save early in the pause after it."""
        script, habits = self._script, self._script.habits
        if not (
            habits.is_declared and habits.upload <= FAST_UPLOAD and length_s > script.pause_s / 3
        ):
            return await self._cluster.sleep(length_s)
        await self._cluster.sleep(UPLOAD_S)
        state, objects = StateOracle(script).states[self.done], self._cluster.store._objects
        save = script.saves_after(self.done)
        for path in habits.files(save) if save and habits.load(state) == save else ():
            is_closed = not any(type(one) is BeingWritten for one in state.values())
            is_last = all(getattr(one, "save", 0) <= save for one in state.values())
            if (
                is_closed
                and is_last
                and (path not in objects or objects[path].data != state[path].as_bytes())
            ):
                self._faults.add(HELD_BACK)
        return await self._cluster.sleep(length_s - UPLOAD_S)

    def _keeper(self):
        return next(filter(None, (node.parts.keeper for node in self._cluster.reachable())))

    def _check_keeper(self):
        """No copy may be made of a declared save as a checkpoint while it runs. A first one has no precedent."""
        script = self._script
        running = script.saves_after(self.done) + 1
        if not script.habits.is_declared or running == 1 or running not in self._begun_ns:
            return
        own = script.habits.files(running)
        for series in self._keeper().book.series.values():
            files = (file for file in series.record.files() if file.key in own and file.is_data)
            if not script.final and any(one.mtime_ns >= self._begun_ns[running] for one in files):
                self._faults.add(FALSELY_SAFE)

    def _check_aside(self, found):
        """Weights that were whole at the kill are in place, or else in the bucket and in the warning."""
        objects = self._cluster.store._objects.items()
        aside = {(original_key(key), one.data) for key, one in objects if key.startswith(ASIDE)}
        named = [path for report in self._keeper().book.notes.reports for path in report.paths]
        for path, contents in StateOracle(self._script).states[self.done].items():
            if type(contents) is not Contents or not (contents.save and contents.size):
                continue
            if found.get(path) != (data := contents.as_bytes()):
                if (path, data) not in aside:
                    self._faults.add(DESTROYS)
                if not any(f"{path}/".startswith(one + "/") for one in named):
                    self._faults.add(UNNAMED)

    def _check_bucket(self):
        """Compares the bucket with the records of its uploader. `wait` and an orderly end would repair it."""
        store = self._cluster.store
        if store.void_completions:
            self._faults.add(VOID_COMPLETION)
        for node in self._cluster.reachable():
            if len(self._cluster.nodes) > 1 and not node.is_elected:
                continue
            objects = node.parts.uploads.transfer.objects
            for row in objects.all():
                found = store._objects.get(row.key)
                is_wrong = row.etag and row.etag != (found and found.etag)
                if is_wrong and not objects.is_unsure(row.key):
                    self._faults.add(FALSELY_DURABLE)

    async def end(self, loss, nodes, processes):
        self._cluster.trace("lost:", loss)
        self._is_slow = False
        lost = nodes if loss == "all" else []
        for node in [processes[self._script.lost_rank].node] if loss == "one" else lost:
            node.power_off()
        await self._cluster.sleep(1 if loss == "one" else 0)
        for process in processes.values():
            await (process.exit() if loss == "nothing" else process.kill())
        for node in nodes if loss == "nothing" else ():
            await node.umount()

    async def _make(self, process, call):
        files, path = self._files, call.path
        match call.kind:
            case "open":
                files[path] = await process.begin(path, call.argument.halves()[0])
            case "close":
                process.node.append(files[path], call.argument.halves()[1])
                await process.close(files.pop(path))
            case "log":
                files[path] = files.get(path) or await process.open(path, os.O_APPEND)
                process.node.append(files[path], call.argument)
                if self._script.habits.log == "append":
                    await process.close(files.pop(path))
            case "wait":
                self._check_bucket()
                assert not (await process.node.ask("wait", "", timeout_s=3000.0)).timed_out
            case "load":
                await process.read(path)
            case "kill":
                await process.kill()
            case "exit":
                await process.exit()
            case "rename":
                await process.rename(path, call.argument)
            case "symlink":
                await process.symlink(call.argument.text, path)
            case "mkdir":
                await process.makedirs(path)
            case _:
                await process.remove(path)

    async def read(self, node):
        await node.walk()  # starts recoveries
        await self._cluster.sleep(PATIENCE_S)
        found = {}
        for path in await node.walk():
            try:
                if not path.startswith(".ckptfs-"):
                    found[path] = DIRECTORY if path.endswith("/") else await node.read(path)
            except OSError:
                found[path] = UNREADABLE
        return found


class WorkloadPlay(Play):
    def _start(self, node):
        process = Process(node)
        node.parts.core.own_files.journal.note_launchers(process.pid, self._script.launchers)
        return process

    def _check_keeper(self):
        """Checks nothing, because the saves of a workload have no common numbers."""
