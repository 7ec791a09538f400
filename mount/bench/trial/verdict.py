"""The report of `ckptfs bench` on a plain directory, and its verdict. Pure."""

import math
from typing import Literal

import msgspec

from mount.bench.report import MOUNT, BenchReport, Row
from mount.console.output import count_text, size_text, table_lines

BARE = "bare"
SAVE, SYNCED_SAVE = "training waits for a save", "the same with fsync"
STORED = "until the save is stored"
WARM_LOAD, COLD_LOAD = "load, from the nodes' RAM", "load, from the directory"
START = "start and end of a job"
# a smaller gain is within the noise of a shared filesystem, or does not pay for the RAM
MIN_FACTOR, MIN_GAIN_S = 1.5, 1.0
KEPT, USABLE, OWN_BYTES = 2, 0.95, 512 << 20  # see docs/sizing.md
MEMORY_REMEDY = "ask for more memory, more room in /dev/shm or more nodes"


class TrialMemory(msgspec.Struct, frozen=True):
    """The RAM of one node: for a save, with replicas, for two such, for the daemons, and what files may use here."""

    save_bytes: int
    least_bytes: int
    needed_bytes: int
    own_bytes: int
    room_bytes: int

    @property
    def holds_a_save(self) -> bool:
        return self.room_bytes >= self.save_bytes


class TrialVerdict(msgspec.Struct, frozen=True):
    worth_it: Literal["yes", "with_fsync", "no"]
    text: str


class TrialReport(BenchReport):
    memory: TrialMemory
    verdict: TrialVerdict


def memory_for(node_bytes: int, *, replicas: int, room_bytes: int) -> TrialMemory:
    """*node_bytes*: the largest part of a checkpoint that one node writes."""
    save_bytes = math.ceil(node_bytes / USABLE)
    least_bytes = save_bytes * (1 + replicas)
    return TrialMemory(save_bytes, least_bytes, least_bytes * KEPT, OWN_BYTES, room_bytes)


def judge(
    save: Row, synced: Row, memory: TrialMemory, *, size_mib: int, start_s: float, stored_s: float
) -> TrialVerdict:
    """Judges the stalls without and with fsync.

    *start_s*: what ckptfs adds to a job that resumes on new nodes. *stored_s*: until it has stored a save.
    """
    if not memory.holds_a_save:
        # the overflow can look fast, but writes each file to the directory twice
        text = f"a save does not fit into RAM; {MEMORY_REMEDY}"
        return TrialVerdict("no", f"not worth it here: {text}")
    caveat = f"; uploads keep up with one save every {_seconds(stored_s)}"
    if memory.room_bytes < memory.needed_bytes:
        caveat += f"; RAM is short, so a save can wait for the last upload: {MEMORY_REMEDY}"
    if _pays(save):
        return TrialVerdict("yes", f"worth it here: {_gain_text(save, start_s)}{caveat}")
    if _pays(synced):
        # the page cache takes a save as fast as ckptfs does
        text = "if your job calls fsync in declared saves (torch.distributed.checkpoint does, torch.save does not)"
        return TrialVerdict(
            "with_fsync", f"worth it here {text}: {_gain_text(synced, start_s)}{caveat}"
        )
    return TrialVerdict("no", f"not worth it here: {_small_gain_text(save, synced, size_mib)}")


def _small_gain_text(save: Row, synced: Row, size_mib: int) -> str:
    """Says from which interval or size the gain would matter."""
    best = max(save, synced, key=_gain_s)
    text = "this directory takes a save at least as fast"
    if (gain_s := _gain_s(best)) > 0:
        text = f"a save gains at most {_seconds(gain_s)}, or 1% of the time if you save every {_seconds(100 * gain_s)}"
    if gain_s >= MIN_GAIN_S:
        return text  # only the factor is too small, and a larger save has the same
    if not _is_much_faster(best):
        return f"{text}; a larger save can exceed the directory's caches, so give your size in --size-mib"
    least_mib = math.ceil(size_mib * MIN_GAIN_S / gain_s)
    condition = "at these speeds" if best is save else "at these speeds and with fsync"
    return f"{text}; {condition}, it would pay from about --size-mib {least_mib}"


def start_cost_s(start: Row, cold_load: Row) -> float:
    return -_gain_s(start) - (_gain_s(cold_load) if MOUNT in cold_load.samples else 0)


def _gain_s(row: Row) -> float:
    return (row.median(BARE) or 0) - (row.median(MOUNT) or 0)


def _is_much_faster(row: Row) -> bool:
    return (row.median(BARE) or 0) > MIN_FACTOR * (row.median(MOUNT) or 0)


def _pays(row: Row) -> bool:
    return _gain_s(row) >= MIN_GAIN_S and _is_much_faster(row)


def _gain_text(row: Row, start_s: float) -> str:
    text = f"training waits {_seconds(_gain_s(row))} less for each save"
    if start_s <= 0:
        return text
    saves = count_text(math.ceil(start_s / _gain_s(row)), "save")
    return f"{text}, and {_seconds(start_s)} more for each start on new nodes (repaid by {saves})"


def _seconds(value: float | None) -> str:
    if value is None:
        return "-"
    return f"{value:.{3 if value < 0.1 else 2 if value < 10 else 1}f} s"


def report_lines(report: TrialReport) -> list[str]:
    """Returns the text for people. Its last line is the verdict."""
    settings, memory = report.settings, report.memory
    tasks, nodes, rounds = (
        count_text(int(settings[f"{noun}s"]), noun) for noun in ("task", "node", "round")
    )
    rows = [
        (row.name, _seconds(row.median(BARE)), _seconds(row.median(MOUNT))) for row in report.rows
    ]
    table = table_lines((f"median of {rounds}", "without ckptfs", "with ckptfs"), rows, (1, 2))
    files = f"{size_text(memory.needed_bytes)} for files (at least {size_text(memory.least_bytes)})"
    job = f"a checkpoint of {settings['size']}, {tasks} on {nodes}"
    return [
        f"{settings['directory']}: {job} (I/O path: {settings['lane']})",
        "",
        *([*table, ""] if memory.holds_a_save else []),
        f"RAM needed on each node: {files}, and {size_text(memory.own_bytes)} for ckptfs",
        f"RAM that files may use here: {size_text(memory.room_bytes)}",
        *report.notes,
        f"verdict: {report.verdict.text}",
    ]
