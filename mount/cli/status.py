"""`ckptfs status`: the safety of a run, or state, space, uploads and warnings of mounts.

`nodes`, `top` and `mount` show parts of it.
"""

import contextlib
import json
import os
import shlex
import shutil
import threading
import time
from collections.abc import Iterator
from itertools import compress
from typing import TYPE_CHECKING, Any

import click
import msgspec

from fs import presence
from fs.errors import CkptfsError
from mount.cli.run_table import RUN_COLUMNS, SIZE_COLUMNS, run_remarks, run_rows, runs_of
from mount.console.output import (
    JOB_RAM,
    LISTED,
    UncheckedPath,
    age_text,
    count_text,
    duration_text,
    json_option,
    outage_text,
    print_json,
    print_table,
    say,
    say_warnings,
    say_wrapped,
    size_text,
    skipped_text,
    table_lines,
    terminal_columns,
    trouble_text,
    wrapped,
)
from mount.login.places import is_url
from mount.protocol import client
from mount.protocol.calls import ask_worker
from mount.protocol.requests import StatusRequest, TopRequest
from mount.system import mounts, run_dir
from mount.system.exit_status import EXIT_NO_MOUNT
from mount.system.shared_state import AGENT_FILE, ASIDES_FILE, LEFT_FILE, RESCUE_FILE, UPLOADED_FILE

if TYPE_CHECKING:
    from mount.cli.checkpoints.run_status import RunStatus

RUN_S = 25.0  # for the examination of a run; it may wait for the lease of a frozen node
LOOKUP_S = 10.0  # longer than an election in etcd
EXAMINER = "examiner"
UPLOADED_NOTE_S = 7 * 86400.0
RUN_PROBLEMS = 3
TITLE = 17  # columns
Lines = Iterator[tuple[str, str]]  # text and colour; "" for the default colour
NODE_COLUMNS = ("node", "address", "domain", "used", "size", "to copy", "version", "")
PLAIN_REASONS = {
    "unknown_size": "no similar file was written before, so the size is unknown",
    "disk": "a small or new kind of file must be able to continue on the disk",
    "no_space": "the cache has no room for the expected size",
    "memory_limit": "the job's memory limit is unknown or has no room for the cache",
    "edited": "the file was opened with O_SYNC or without O_TRUNC, so ckptfs must see each write",
    "mappable": "the file was opened with O_RDWR, so it may be mapped and synced",
    "already_open": "the file was already open with that I/O path",
}


@click.command(short_help="Say whether a run is safe, or show mounts and all their runs.")
@click.argument("mountpoint", metavar="[PATH]", required=False, type=UncheckedPath())
@click.option(
    "-v", "--verbose", is_flag=True, help="Also show the I/O path and the checks of memory."
)
@json_option
def status(mountpoint: str | None, verbose: bool, as_json: bool) -> int:
    """Say whether the run in the directory PATH is safe, or show mounts: state, space, uploads and problems.

    For a run: its newest complete save, the newest that survives the loss of a node, the newest in the store,
    the training between them, how long the last saves took, and what to do. With --json, these are in "run", beside
    the keys of the mount. If the job saves into the mountpoint itself, write MOUNTPOINT/. for the run. A run is
    safe only if each file below it is.

    For a file: how safe it is. For a mountpoint: that mount and all its runs, the most endangered first. Without PATH:
    all mounts. For a directory store without a mount, or s3://BUCKET/PATH: its newest save, and the last heartbeat of
    its job. For a directory above such directory stores: one line for each. In a cluster, FILES counts the files that
    this node has seen so far, so it differs between nodes.

    Exit status 3: not mounted, or its supervisor has died. Otherwise 0, also if a run is at risk; scripts can use
    `ckptfs wait`.

    Example: ckptfs status /fsx/me/run
    """
    if mountpoint is not None:
        try:
            run, relative = _find_run_or_mount(mountpoint)
        except run_dir.NoSuchMount:
            from mount.cli.login_status import show_directory  # slow to import

            if not show_directory(mountpoint, as_json=as_json):
                raise
            return 0
        report = report_of(run, StatusRequest(os.fsencode(relative), confirms=True))
        is_mounted, found = report["state"] == "mounted", None
        if relative and is_mounted and "error" not in report:
            found = _examine_run(mountpoint, has_store=bool(report.get("durable")))
        if not relative:
            report |= runs_of(run, report, confirms=True)
        if as_json:
            print_json(report | ({} if found is None else {"run": msgspec.to_builtins(found)}))
        elif found is None:
            _print_status([report], verbose=verbose)
        else:
            _print_run(mountpoint, relative, found, report)
        if any(thread.name == EXAMINER for thread in threading.enumerate()):
            os._exit(0)  # Python would wait for its reads
        return 0 if is_mounted else EXIT_NO_MOUNT
    runs, others = run_dir.all_mounts()
    reports = [report_of(run, StatusRequest(confirms=True)) for run in runs]
    for run, report in zip(runs, reports, strict=True):
        report |= runs_of(run, report, confirms=True)
    if as_json:
        print_json({"mounts": reports, "of_others": others})
        return 0
    if reports:
        _print_status(reports, verbose=verbose)
    elif not others:
        say("no ckptfs mounts")
    for target in others:
        say_wrapped(f"{target}: mounted by another user (try sudo), or with another CKPTFS_RUN_DIR")
    return 0


def find_run(path: str) -> tuple[run_dir.RunDir, str]:
    """Returns the mount of a path, and the path relative to it; "" if it means the mount. Raises NoSuchMount."""
    run = run_dir.find_containing(path)
    with contextlib.suppress(CkptfsError):  # the name of a mount, or one that has ended
        _, relative = run_dir.find_by_path(path)
        if relative != run.top or os.path.basename(path) == ".":
            return run, relative
    return run, ""


def _find_run_or_mount(path: str) -> tuple[run_dir.RunDir, str]:
    """Like `find_run`, but returns only the mount if that does not look up the path, as in an outage."""
    if is_url(path):
        raise run_dir.NoSuchMount(f"{path}: not on a ckptfs mount")

    def look() -> None:
        with contextlib.suppress(CkptfsError, OSError):  # the second attempt reports it
            find_run(path)

    if mountpoint := mounts.mountpoint_above(path):
        (thread := threading.Thread(target=look, name=EXAMINER, daemon=True)).start()
        thread.join(LOOKUP_S)
        if thread.is_alive():
            say_warnings(
                [f"{path}: its lookup still waits after {LOOKUP_S:.0f} s; showing its mount"]
            )
            return run_dir.find(mountpoint), ""
    click.Path()(path)  # refuses one that this user may not read
    return find_run(path)


def _examine_run(path: str, *, has_store: bool) -> RunStatus | None:
    """Returns the status of a run or a file; None if it cannot be examined."""
    # `mount` and `top` do not need these
    from mount.cli.checkpoints.ls import follow_link
    from mount.cli.checkpoints.run_status import file_status, run_status

    found: list[RunStatus] = []
    errors = [f"no answer within {RUN_S:.0f} s"]

    def examine() -> None:
        try:
            run, relative = follow_link(path)
            if os.path.isfile(path):
                found.append(file_status(run, relative))
            else:
                found.append(run_status(run, relative, has_store=has_store))
            errors.clear()
        except (CkptfsError, OSError) as error:
            errors[0] = str(getattr(error, "strerror", None) or error)

    # in an outage the files may not answer, and then the state of the mount says why
    thread = threading.Thread(target=examine, name=EXAMINER, daemon=True)
    thread.start()
    thread.join(RUN_S)
    say_warnings(f"{path}: cannot tell how safe this run is: {text}" for text in errors[:])
    return found[0] if found and not errors else None


def _print_run(path: str, relative: str, found: RunStatus, report: dict[str, Any]) -> None:
    from mount.cli.checkpoints.run_text import advice, facts, headline

    text, colour = headline(found)
    say_wrapped(f"{path}: {text}", colour)
    for title, fact in (*facts(found), *_last_failure(report, relative)):
        for line in wrapped(f"{title:<{TITLE}}{fact}", terminal_columns(), indent=TITLE):
            say(line)
    durable = report.get("durable") or {}
    uploads_fail = bool(durable.get("trouble_count") or durable.get("outage"))
    for text in advice(found, run_dir.find_containing(path), path, uploads_fail=uploads_fail):
        say_wrapped(text)
    problems = [line for line in report_lines(_without_other_runs(report, relative)) if line[1]]
    for text, colour in sorted(problems, key=lambda line: line[1] != "red")[:RUN_PROBLEMS]:
        say_wrapped(text, colour)
    if len(problems) > RUN_PROBLEMS:
        say_wrapped(f"all problems of the mount: ckptfs status {shlex.quote(report['mountpoint'])}")


def _last_failure(report: dict[str, Any], relative: str) -> Lines:
    """Yields why the last failure of a run has changed nothing, unless a warning says so."""
    from mount.cli.checkpoints.mount_view import key_of

    below = "" if relative == "." else key_of(relative) + "/"
    refusals = (report.get("checkpoints") or {}).get("not_undone", ())
    own = [one for one in refusals if one["key"].startswith(below) and not one["is_warning"]]
    if own:
        yield (
            "last failure",
            f"{age_text(own[-1]['at_ns'])} ago, nothing was undone: {own[-1]['reason']}",
        )


def _without_other_runs(report: dict[str, Any], relative: str) -> dict[str, Any]:
    """Returns the status of a mount without the files outside of a path, and without sums over all files."""
    from mount.cli.checkpoints.mount_view import key_of

    def is_own(key: str) -> bool:
        return relative == "." or f"{key}/".startswith(key_of(relative) + "/")

    report = report | {"writers": None}
    if durable := report.get("durable"):
        troubles = [trouble for trouble in durable["troubles"] if is_own(trouble["key"])]
        damaged = [damage for damage in durable["scrub"]["damaged"] if is_own(damage["key"])]
        scrub = durable["scrub"] | {"damaged": damaged, "not_repaired": len(damaged)}
        own = {"troubles": troubles, "trouble_count": len(troubles), "scrub": scrub}
        report["durable"] = durable | own
    if cluster := report.get("cluster"):
        lost = [f"lost, no live node has it: {key}" for key in cluster["lost"] if is_own(key)]
        report["cluster"] = cluster | {"lost": [], "lost_files": 0, "under_replicated_files": 0}
        report["warnings"] = lost + report["warnings"]
    return report


def _print_status(reports: list[dict[str, Any]], *, verbose: bool) -> None:
    rows = []
    for report in reports:
        arena = report.get("arena", {})
        sizes = [size_text(arena.get(name)) for name in ("used_bytes", "size_bytes")]
        words = [report.get(name, "") for name in ("name", "mountpoint", "state", "lane")]
        counts = [str(report.get(name, "")) for name in ("files", "worker_restarts")]
        rows.append(words + sizes + counts)
    columns = ("name", "mountpoint", "state", "I/O path", "used", "size", "files", "restarts")
    shown = [any(values) for values in zip(*rows, strict=True)]
    shown[columns.index("I/O path")] &= verbose
    table = table_lines(
        tuple(compress(columns, shown)), [list(compress(row, shown)) for row in rows]
    )
    if max(map(len, table)) <= terminal_columns():
        for line in table:
            say(line)
        for report in reports:
            for text, colour in report_lines(report, verbose=verbose):
                say_wrapped(f"{report['name']}: {text}", colour)
            _print_runs(report)
        return
    for report, row in zip(reports, rows, strict=True):
        if report is not reports[0]:
            say("")
        for column, value in compress(zip(columns, row, strict=True), shown):
            if value:
                say(f"{column:<12}{value}")
        for text, colour in report_lines(report, verbose=verbose):
            say_wrapped(text, colour)
        _print_runs(report)


def _print_runs(report: dict[str, Any]) -> None:
    if rows := run_rows(report):
        say("")
        print_table(RUN_COLUMNS, rows, right=SIZE_COLUMNS, heading="run")
    for text in run_remarks(report):
        say_wrapped(text)


def report_of(
    run: run_dir.RunDir, request: StatusRequest | TopRequest | None = None
) -> dict[str, Any]:
    """Returns the status of one mount as in `ckptfs status --json`. It has "error" if the worker does not answer."""
    report: dict[str, Any] = {
        "name": run.name,
        "mountpoint": run.mountpoint(),
        "state": run.state(),
        "is_job": run.is_of_job(),
    }
    if isinstance(run, run_dir.PodVolume):
        return report | {"in_pod": True}  # the other facts concern the files of all pods
    supervisor = run.supervisor()
    if supervisor is None:
        if not run.is_mounted_as(mounts.mount_at(run.mountpoint())):
            report["state"] = "unmounted"  # also while it starts: a job would write below the mount
        if presence.is_dir(run.arena):
            usage = shutil.disk_usage(run.arena)
            report["arena"] = {"path": str(run.arena), "used_bytes": usage.used}
        return report
    report |= msgspec.to_builtins(supervisor) | {"arena": {"path": supervisor.arena}}
    report["mountpoint"] = run.mountpoint()  # as this process sees it
    try:
        report |= ask_worker(run, request or StatusRequest(), patience_s=client.CLIENT_S).status
    except CkptfsError as error:
        report["error"] = str(error)
    if (agent := agent_report(run)) is not None:
        report["bootstrap"] = agent
    left = list(_notes_of_asides(run))
    if left and report.get("durable"):
        report["durable"]["has_files_aside"] = True
    if notes := [*left, *_notes_of_uploads(run)]:
        report["warnings"] = [*report.get("warnings", ()), *notes]
    return report


def _notes_of_asides(run: run_dir.RunDir) -> Iterator[str]:
    """Yields warnings about this user's files that the node has set aside, and that the store lacks."""
    base = run.path.parent
    notes = sorted(base.glob(f"{run.name}{run_dir.ASIDE}*/{RESCUE_FILE}"))
    with contextlib.suppress(OSError):
        names = (run.path / ASIDES_FILE).read_text().split("/")
        notes += [base / name / LEFT_FILE.format(os.getuid()) for name in names]
    for note in notes:
        with contextlib.suppress(OSError):  # it is private
            yield note.read_text().strip()


def _notes_of_uploads(run: run_dir.RunDir) -> Iterator[str]:
    """Yields where in the store such files are now."""
    with contextlib.suppress(OSError):
        note = run.path / UPLOADED_FILE.format(os.getuid())
        if time.time() < note.stat().st_mtime + UPLOADED_NOTE_S:
            yield from note.read_text().splitlines()


def agent_report(run: run_dir.RunDir) -> dict[str, Any] | None:
    """Returns the last status of a node whose cluster runs its own etcd; None for other mounts."""
    with contextlib.suppress(OSError, ValueError):
        return dict(json.loads((run.path / AGENT_FILE).read_bytes()))
    return None


def report_lines(report: dict[str, Any], *, verbose: bool = False) -> Lines:
    """Describes how safe the files of a mount are, and its problems."""
    if report.get("in_pod"):
        if report["state"] == "dead":
            yield "this volume has lost its mount; replace the pod to get the files back", "red"
        yield (
            "`ckptfs ls` shows how safe your checkpoints are; the full status is in the node's ckptfs pod",
            "",
        )
    elif report["state"] == "dead":
        yield "its supervisor has died; run `ckptfs mount` again to get the files back", "red"
    if "error" in report:
        yield report["error"], "red"
    if report.get("writers") and report.get("lane") == "passthrough":
        yield from _writer_lines(report["writers"])
    if disk := report.get("disk"):
        used, size = size_text(disk["used_bytes"]), size_text(disk["size_bytes"])
        yield f"disk {disk['path']}: {used} of {size} used", ""
    durable, cluster = report.get("durable"), report.get("cluster")
    if durable is not None:
        yield from _durable_lines(durable, verbose=verbose)
        if report.get("is_job") and durable["pending_objects"]:
            yield JOB_RAM, ""
    if cluster is not None:
        yield from cluster_lines(cluster)
    if "bootstrap" in report:
        yield from _bootstrap_lines(report["bootstrap"])
    if "durable" in report and durable is None and cluster is None:
        place = "memory and on its disk" if disk else "memory"
        text = f"files are in this node's {place} only: a crash of the machine loses them"
        yield f"{text}; to keep them, mount with --durable or --cluster", ""
    for warning in report.get("warnings", ()):
        yield f"warning: {warning}", "yellow"


def _writer_lines(writers: dict[str, Any]) -> Lines:
    """Says how many writers use the plain lane and why, or else how many have used it: a save is soon over."""
    counts = writers["plain"] or writers["plain_total"]
    if not counts:
        return
    total = sum(counts.values())
    head = f"files written on the slower plain I/O path since the worker started: {total}"
    if writers["plain"]:
        head = f"writers on the slower plain I/O path: {total} of {writers['open']}"
    reasons = (f"{count} because {PLAIN_REASONS.get(key, key)}" for key, count in counts.items())
    yield f"{head} ({'; '.join(reasons)})", "yellow" if writers["plain"] else ""


def _bootstrap_lines(agent: dict[str, Any]) -> Lines:
    members = agent["members"]
    if agent["has_quorum"] and members:
        names = ", ".join(one["node"] + ("" if one["alive"] else " (dead)") for one in members)
        is_safe = sum(member["alive"] for member in members) >= 3
        advice = "" if is_safe else "; it needs three live nodes to survive the next loss"
        yield f"etcd runs on {names}{advice}", ""
    for problem in agent["problems"]:
        yield problem, "red"


def _durable_lines(durable: dict[str, Any], *, verbose: bool) -> Lines:
    skipped = ""
    if durable["skipped_files"]:
        skipped = skipped_text(durable["skipped_files"], durable["skipped_bytes"])
    summary = f"every {'other ' if skipped else ''}closed file is uploaded"
    if durable.get("has_files_aside"):
        summary = "nothing waits in the mount, but files that were set aside are not uploaded"
    missing = ""
    if missing_files := durable.get("missing_files"):
        files = count_text(missing_files, "file", "is")
        summary = missing = (
            f"another program has deleted or replaced objects: {files} no longer durable"
        )
    if not durable.get("is_known", True):
        summary = "cannot tell now whether all files are uploaded"
    if durable.get("read_only"):
        summary = "read-only, this mount uploads nothing"
    if durable["pending_objects"]:
        size, age = size_text(durable["pending_bytes"]), duration_text(durable["oldest_age_s"] or 0)
        changes = count_text(durable["pending_objects"], "change")
        summary = f"{changes} ({size}) left to upload, the oldest waits for {age}"
    if durable["draining"]:
        summary += ", draining"
    if durable["uploading"]:
        summary += f", {durable.get('uploading_count') or len(durable['uploading'])} being uploaded"
        if sent_bytes := durable.get("sent_bytes"):
            summary += f" ({size_text(sent_bytes)} sent)"
    yield f"store {durable['tier']}: {summary}", ""
    if missing not in summary:
        yield missing, ""
    if open_files := durable.get("open_files") or bool(durable.get("open_bytes")):
        size = (
            f" ({size_text(durable['open_bytes'])} on this node)"
            if durable.get("open_bytes")
            else ""
        )
        yield f"at risk: the newest bytes of {count_text(int(open_files), 'open file')}{size}", ""
    if skipped:
        yield f"{skipped} (`ckptfs unsaved` lists them)", ""
    if durable.get("outage") is not None:
        yield outage_text(durable["outage"]), "red"
    if waiting := durable["waiting_for_room"]:
        requests = count_text(waiting, "request", "waits")
        text = "for free memory: the cache is full of files that are not durable, open or pinned"
        yield f"{requests} {text}", "yellow"
    yield from _scrub_lines(durable["scrub"], verbose=verbose)
    for trouble in durable["troubles"]:
        prefix, colour = ("ALARM:", "red") if trouble["permanent"] else ("retrying", "yellow")
        yield f"{prefix} {trouble['key']}: {trouble_text(trouble)}", colour
    if (more := durable["trouble_count"] - len(durable["troubles"])) > 0:
        yield f"... and {more} more", "red"


def _scrub_lines(scrub: dict[str, Any], *, verbose: bool) -> Lines:
    summary = "first pass not finished yet" if scrub["rate_mib_s"] else "off (scrub_mib_s = 0)"
    if scrub["last_ended_ns"]:
        read = f"{count_text(scrub['last_files'], 'file')}, {size_text(scrub['last_bytes'])}"
        summary = f"last pass {age_text(scrub['last_ended_ns'])} ago ({read})"
    damaged, repaired = scrub["damaged_files"], scrub["repaired_files"]
    if verbose or damaged:
        yield f"scrub: {summary}; {damaged} damaged so far, {repaired} repaired", ""
    for damage in scrub["damaged"]:
        retry = "" if damage["lasting"] else "; retrying the repair"
        place = damage.get("place", "in memory")
        yield f"damaged {place}: {damage['key']}: {damage['reason']}{retry}", "red"
    if (more := scrub["not_repaired"] - len(scrub["damaged"])) > 0:
        yield f"... and {more} more are damaged", "red"


def cluster_lines(cluster: dict[str, Any]) -> Lines:
    """Describes the state of the cluster, one fact a line."""
    nodes = count_text(len(cluster["members"]), "node")
    yield f"cluster {cluster['name']}, node {cluster['node']}: {nodes}", ""
    if cluster["etcd"] != "reachable":
        waiting = count_text(cluster["waiting"], "change")
        since = duration_text(cluster["waiting_s"] or 0)
        state = "out of space" if cluster["etcd"] == "full" else cluster["etcd"]
        text = f"etcd is {state} ({cluster['endpoints']})"
        if cluster["waiting"]:
            text += f": {waiting} not written to etcd yet, the oldest for {since}"
        yield text, "yellow"
    for label, kind, colour in (
        ("copying from other nodes", "to_copy", ""),
        ("on fewer nodes than configured", "under_replicated", "yellow"),
        ("lost, no live node has them", "lost", "red"),
    ):
        if count := cluster[f"{kind}_files"]:
            size = size_text(cluster[f"{kind}_bytes"])
            yield f"{label}: {count_text(count, 'file')} ({size})", colour
    for path in cluster["lost"][:LISTED]:
        yield f"  {path}", "red"
    if (more := cluster["lost_files"] - len(cluster["lost"][:LISTED])) > 0:
        yield f"  ... and {more} more (--json lists {len(cluster['lost'])})", "red"
    has_had_peers = cluster["peer_sent_bytes"] or cluster["peer_received_bytes"]
    if cluster["degraded"] and len(cluster["members"]) == 1 and not has_had_peers:
        yield "files get copies on other nodes as soon as those join", ""
    elif cluster["degraded"]:
        copies = count_text(cluster["replicas"], "extra copy")
        text = f"degraded: too few nodes, or too few failure domains, for {copies} of each file"
        yield text, "yellow"


def node_rows(nodes: dict[str, Any]) -> Iterator[list[str]]:
    """Yields the rows of a table with the members of a cluster: first this node, then those with the most to copy."""
    for name, node in sorted(
        nodes.items(), key=lambda one: (not one[1]["here"], -one[1]["to_copy_bytes"])
    ):
        notes = [word for word in ("here", "leaving") if node[word]]
        if node.get("disk_bytes"):
            used, size = size_text(node["disk_used_bytes"]), size_text(node["disk_bytes"])
            notes.append(f"disk: {used} of {size}")
        if node["refuses_bytes"]:
            notes.append(f"no space for copies of {size_text(node['refuses_bytes'])}")
        yield [
            name,
            node["address"],
            ",".join(f"{level}={label}" for level, label in node["domain"].items()),
            size_text(node["used_bytes"]) if node["used_bytes"] else "< 1 %",  # it is rounded
            size_text(node["arena_bytes"]),
            size_text(node["to_copy_bytes"]),
            node["version"],
            ", ".join(notes),
        ]
