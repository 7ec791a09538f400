"""`ckptfs wait`, `persist`, `evict`, `prefetch`, `verify`, `scrub`, `unsaved`.

Invariants:
- The exit status says whether the command succeeded for every file. The files for which it did not are listed with the
  reason.
- Interrupting a command also stops it in the worker.
"""

import contextlib
import os
import sys
import threading
import time
from collections import Counter
from collections.abc import Iterator
from typing import Literal

import click
import msgspec
from click import Choice

from fs.checkpoints.records import too_many_files
from fs.errors import CkptfsError
from mount.cli.checkpoints.finder import unfinished_save
from mount.cli.checkpoints.mount_view import key_of
from mount.cli.unsaved import unsaved_line, unsaved_row
from mount.console.output import (
    Duration,
    UncheckedPath,
    age_text,
    count_text,
    json_option,
    only_mount,
    path_or_only_mount,
    paths_argument,
    print_json,
    print_table,
    quiet_option,
    say,
    say_error,
    say_remark,
    say_some,
    say_warnings,
    size_text,
    timeout_option,
)
from mount.console.progress import ProgressBar
from mount.login.places import bucket_store, plain_store
from mount.protocol.answers import (
    EvictAnswer,
    FileResult,
    ProcessedFiles,
    UnsavedReport,
    WaitAnswer,
)
from mount.protocol.calls import ask_about
from mount.protocol.requests import (
    DrillSource,
    EvictRequest,
    LsRequest,
    PathRequest,
    PersistRequest,
    PrefetchRequest,
    ScrubRequest,
    Tier,
    UnsavedRequest,
    VerifyRequest,
    WaitRequest,
)
from mount.system import run_dir
from mount.system.exit_status import EXIT_FAILED, EXIT_TIMED_OUT

# by command: the verb of its summary, and the fields of its answer that count files and bytes
SUMMARY_FIELDS = {
    "evict": ("evicted", "evicted", "evicted_bytes"),
    "prefetch": ("fetched", "done", "done_bytes"),
    "verify": ("verified", "files", "bytes"),
    "scrub": ("scrubbed", "files", "bytes"),
}
# results for a file that need no attention, with their descriptions
HARMLESS_OUTCOMES = {
    "ok": "intact",
    "changed": "changed during the check",
    "remote": "not checked (only on other nodes; see --from peers)",
    "skipped": "not checked (not uploaded yet)",
    "unchecked": "without a checksum to compare with",
}

LATE_S = 22.0  # a `wait` that gets answers ends within this time after its timeout


def _with_link_targets(paths: tuple[str, ...]) -> list[str]:
    """Returns these paths, and the targets of symlinks if they are on the same mount. Raises NoSuchMount."""
    found = []
    for path in paths:
        run, relative = run_dir.find_by_path(path)
        found.append(path)
        if os.path.islink(path):
            with contextlib.suppress(CkptfsError):
                linked_run, linked = run_dir.find_by_path(os.path.realpath(path))
                if linked_run.path == run.path and linked != relative:
                    found.append(os.path.realpath(path))
    return found


@click.command(short_help="Wait until files are durable or replicated.")
@click.argument("paths", nargs=-1, required=True, type=UncheckedPath())
@click.option(
    "--until",
    type=Choice(["local", "replicated", "durable"]),
    default="durable",
    show_default=True,
    help="local: the path exists; replicated: on as many nodes as configured; durable: in the store.",
)
@timeout_option
@quiet_option
@json_option
def wait(
    paths: tuple[str, ...],
    until: Tier | Literal["local"],
    timeout_s: float | None,
    quiet: bool,
    as_json: bool,
) -> int:
    """Wait until PATHS, and everything below them, are durable or replicated.

    A file that is open for writing becomes durable only after it is closed.

    In a directory store without a mount, it waits until the job's version of each path can be read there, whatever
    --until says. The path need not exist yet. Exit status 7: the job has died, and may have had a newer version.

    Exit status: 5 timed out (the remaining files are listed, with the reason), 1 a rule excludes a file from the upload
    (`ckptfs persist` uploads it anyway).

    Example: ckptfs wait /fsx/me/run/step_100 --until durable --timeout 10m
    """
    with _limit(paths[0], timeout_s, as_json=as_json):
        for path in paths:
            click.Path().convert(path, None, click.get_current_context())
        return wait_for(paths, until, timeout_s, quiet=quiet, as_json=as_json)


@contextlib.contextmanager
def _limit(path: str, timeout_s: float | None, *, as_json: bool) -> Iterator[None]:
    """Ends the command some time after its timeout. In an outage, even the lookup of a path waits without a limit."""

    def give_up() -> None:
        say_error(f"{path}: timed out; the mount waits for the store, etcd or another node")
        if as_json:
            counts = {"unsaved_count": 0, "skipped_count": 0, "unsaved": []}
            print_json({"reached": False, "timed_out": True, **counts})
            sys.stdout.flush()
        os._exit(EXIT_TIMED_OUT)

    timer = threading.Timer(min((timeout_s or 0) + LATE_S, threading.TIMEOUT_MAX), give_up)
    if timeout_s is not None:
        timer.start()
    try:
        yield
    finally:
        timer.cancel()


def wait_for(
    paths: tuple[str, ...],
    until: Tier | Literal["local"],
    timeout_s: float | None,
    *,
    quiet: bool,
    as_json: bool,
) -> int:
    """Runs `ckptfs wait` and returns its exit status."""
    deadline_s = None if timeout_s is None else time.monotonic() + timeout_s
    timed_out: list[tuple[str, WaitAnswer]] = []
    skipped: list[tuple[str, WaitAnswer]] = []
    stores = {path: store for path in paths if (store := plain_store(path))}
    if stores:
        from mount.cli.login_wait import PlainWait  # slow to import

        plain = PlainWait(list(stores.values()), quiet=quiet or as_json)
    mounted = _with_link_targets(tuple(path for path in paths if path not in stores))
    with ProgressBar("waiting", quiet=quiet or as_json) as bar:
        for path in (*mounted, *stores):
            left_s = None if deadline_s is None else max(0.0, deadline_s - time.monotonic())
            if path in stores:
                answer = plain.wait(stores[path].root, path, deadline_s)
            elif until == "local":
                ask_about(path, LsRequest())  # only checks that the path exists
                continue
            else:
                answer = ask_about(path, WaitRequest(timeout_s=left_s, until=until), bar.on_notice)
            if answer.has_too_many_files:
                say_warnings([f"{path}: {too_many_files()}"])
            if answer.single_files and not (quiet or as_json):
                files = count_text(answer.single_files, "file", "has")
                say_remark(f"{path}: {files} one copy only, because replicas is 0")
            if answer.skipped_count:
                skipped.append((path, answer))
            elif answer.timed_out:
                timed_out.append((path, answer))
    status = EXIT_FAILED if skipped else EXIT_TIMED_OUT if timed_out else 0
    if as_json:
        failed = [answer for _, answer in timed_out + skipped]
        waited = {
            "reached": not failed,
            "timed_out": bool(timed_out),
            "unsaved_count": sum(answer.unsaved_count for answer in failed),
            "skipped_count": sum(answer.skipped_count for answer in failed),
            "unsaved": [unsaved_row(each) for answer in failed for each in answer.unsaved],
        }
        print_json(waited)
        return status
    for path, answer in skipped:
        first = next(each for each in answer.unsaved if each.state == "skipped")
        more = answer.skipped_count - 1
        say_error(
            f"{path}: a rule keeps {first.key}{f', and {more} more' if more else ''} from being uploaded "
            f"({first.reason}); to upload anyway: ckptfs persist {path}"
        )
    for path, answer in timed_out:
        count = answer.unsaved_count
        say_error(f"{path}: timed out; {count_text(count, 'file', 'is')} not {until}:")
        say_some([unsaved_line(each) for each in answer.unsaved], count)
    return status


@click.command(short_help="Upload files now, regardless of rules.")
@paths_argument
@click.option("--wait", "and_wait", is_flag=True, help="Wait until the files are durable.")
@click.option(
    "--timeout", "timeout_s", type=Duration(), help="With --wait: give up after this time."
)
@quiet_option
@json_option
def persist(
    paths: tuple[str, ...], and_wait: bool, timeout_s: float | None, quiet: bool, as_json: bool
) -> int:
    """Upload PATHS, and everything below them, now, even if a rule delays or excludes them.

    Applies only to files that exist now. For future files: setfattr -n user.ckptfs.persist -v always PATH.

    Example: ckptfs persist /fsx/me/run/step_100 --wait
    """
    # a job that runs directly on its directory has nothing to upload
    is_job = "CKPTFS_DIR" in os.environ
    mounted = tuple(
        path for path in paths if not (is_job and os.path.lexists(path) and plain_store(path))
    )
    changes = sum(ask_about(path, PersistRequest()).changes for path in _with_link_targets(mounted))
    status = 0
    if and_wait:
        status = wait_for(paths, "durable", timeout_s, quiet=quiet, as_json=False)
    if as_json:
        print_json({"changes": changes, "durable": status == 0 if and_wait else None})
    elif not quiet and status == 0:
        done = "uploaded" if and_wait else "queued for upload"
        say(f"{count_text(changes, 'change')} {done}" if changes else "nothing to upload")
    return status


@click.command(short_help="Free the memory of uploaded files.")
@paths_argument
@click.option("-r", "--recursive", is_flag=True, help="Include all files below a directory.")
@quiet_option
@json_option
def evict(paths: tuple[str, ...], recursive: bool, quiet: bool, as_json: bool) -> int:
    """Free the memory that PATHS use. The files stay visible and are downloaded again when they are read.

    Exit status: 1 if a file stays in memory, because it is open, not durable or pinned.

    Example: ckptfs evict -r /fsx/me/run/step_100
    """
    return _run(EvictRequest(recursive=recursive), paths, quiet=quiet, as_json=as_json)


@click.command(short_help="Download files into memory.")
@paths_argument
@quiet_option
@json_option
def prefetch(paths: tuple[str, ...], quiet: bool, as_json: bool) -> int:
    """Download PATHS, and all files below them, into this node's memory.

    Exit status: 1 if a file could not be downloaded.

    Example: ckptfs prefetch /fsx/me/run/step_100
    """
    return _run(PrefetchRequest(), paths, quiet=quiet, as_json=as_json)


@click.command(short_help="Check all copies; test a restore.")
@paths_argument
@click.option(
    "--from",
    "source",
    type=Choice(["durable", "peers"]),
    help="Test a restore: read everything from the store, or from other nodes, alone.",
)
@click.option("--all", "all_files", is_flag=True, help="Also list intact files.")
@quiet_option
@json_option
def verify(
    paths: tuple[str, ...], source: DrillSource | None, all_files: bool, quiet: bool, as_json: bool
) -> int:
    """Read the files at or below PATHS, in memory and in the store, and compare the checksums.

    --from durable tests whether the checkpoints can be restored from the store alone: it reads names, data and
    checksums only from there, and checks that every file exists that DCP's .metadata or a safetensors index names.
    --from peers does the same with the memory of other nodes. Missing, damaged and outdated files are listed.

    A path in a directory store without a mount, or s3://BUCKET/PATH, is read as with --from durable.

    Exit status: 1 if a file is damaged, missing or could not be read; with --from also if there are no files.

    Example: ckptfs verify /fsx/me/run/step_100 --from durable
    """
    return _run(
        VerifyRequest(source=source or ""), paths, quiet=quiet, as_json=as_json, all_files=all_files
    )


@click.command(short_help="Check files in memory; repair damaged ones.")
@click.argument("paths", nargs=-1, type=click.Path())
@click.option("--all", "all_files", is_flag=True, help="Also list intact files.")
@quiet_option
@json_option
def scrub(paths: tuple[str, ...], all_files: bool, quiet: bool, as_json: bool) -> int:
    """Compare the files at or below PATHS in memory with their checksums, and repair damaged ones.

    A mount with --durable or --cluster does this slowly in the background (settings scrub_mib_s, scrub_period_s); this
    command runs at full speed. Damaged data is replaced from an intact copy. A file gets its checksum when it is
    uploaded, replicated or moved to the local disk, and is skipped until then. PATHS default to the only mount.

    Exit status: 1 if a damaged file could not be repaired.

    Example: ckptfs scrub /ckpt
    """
    paths = paths or (only_mount(),)
    return _run(ScrubRequest(), paths, quiet=quiet, as_json=as_json, all_files=all_files)


def _run(
    request: PathRequest[EvictAnswer | ProcessedFiles],
    paths: tuple[str, ...],
    *,
    quiet: bool,
    as_json: bool,
    all_files: bool = False,
) -> int:
    """Runs a command for the files at or below each path. Prints those that need attention, or all, and a summary."""
    counts: Counter[str] = Counter()
    formats: Counter[str] = Counter()
    results: list[FileResult] = []
    command, source = (
        request.command(),
        request.source if isinstance(request, VerifyRequest) else "",
    )
    verb, files, size = SUMMARY_FIELDS[command]
    stores = {
        path: store
        for path in (paths if command == "verify" and source != "peers" else ())
        if (store := bucket_store(path) or plain_store(path))
    }
    mounted = _with_link_targets(tuple(path for path in paths if path not in stores))
    with ProgressBar(command, quiet=quiet or as_json) as bar:
        for path in (*mounted, *stores):
            answer: EvictAnswer | ProcessedFiles
            run: run_dir.RunDir
            if store := stores.get(path):
                from mount.login.verify import follow, verify_store  # slow to import

                run, relative, source = store, follow(store, path), "durable"
                answer = verify_store(store, key_of(relative), bar.on_notice)
            else:
                run, relative = run_dir.find_by_path(path)
                answer = ask_about(path, request, bar.on_notice)
            for each in answer.results:
                each.path = os.fsencode(run.local_path(os.fsdecode(each.path)))
            results += answer.results
            if source and (problem := unfinished_save(run, relative)):
                whole = os.fsencode(run.local_path(relative))
                results.append(FileResult(whole, "incomplete", problem))
            if isinstance(answer, EvictAnswer):
                counts.update(
                    evicted=answer.evicted, evicted_bytes=answer.evicted_bytes, kept=answer.kept
                )
            else:
                counts.update(msgspec.structs.asdict(answer.counts))
                formats.update(answer.formats)
    if source and not results:
        raise CkptfsError(f"{', '.join(paths)}: no files to verify")
    outcomes = Counter(each.outcome for each in results)
    bad = sum(
        n for name, n in outcomes.items() if name not in HARMLESS_OUTCOMES and name != "repaired"
    )
    status = EXIT_FAILED if bad else 0
    if as_json:
        found = {"bad": bad, "outcomes": outcomes, "formats": formats, "results": results}
        print_json(counts | found)
        return status
    if listed := [each for each in results if all_files or each.outcome not in HARMLESS_OUTCOMES]:
        rows = [
            (each.outcome, size_text(each.size_bytes), os.fsdecode(each.path), each.text)
            for each in listed
        ]
        print_table(("result", "size", "path", "details"), rows, right=(1,), heading="path")
    if not quiet:
        details = [
            f"{n} {HARMLESS_OUTCOMES.get(name, name)}" for name, n in sorted(outcomes.items())
        ]
        if source:
            known = f", with the formats {', '.join(sorted(formats))}" if formats else ""
            details.append(f"read from {source} alone{known}")
        total = f"{count_text(counts[files], 'file')} ({size_text(counts[size])})"
        say(f"{verb} {total}" + (f": {', '.join(details)}" if details else ""))
    return status


@click.command(short_help="List files that are not durable, and why.")
@path_or_only_mount
@json_option
def unsaved(path: str, as_json: bool) -> int:
    """List the files at or below PATH that are not durable, since when, and why.

    PATH defaults to the only mount. If all files are durable, stdout stays empty, and a line on stderr says so,
    unless both go to one file or pipe.

    Example: ckptfs unsaved /fsx/me/run
    """
    by_key: dict[str, UnsavedReport] = {}  # a file can have several changes that are not uploaded
    cookie = -1
    while cookie:
        answer = ask_about(path, UnsavedRequest(after_cookie=max(0, cookie)))
        for report in answer.unsaved:
            by_key.setdefault(report.key, report)
        cookie = answer.next_cookie
    if as_json:
        print_json({"path": path, "unsaved": [unsaved_row(each) for each in by_key.values()]})
    elif by_key:
        rows = []
        for key, each in by_key.items():
            size, age = size_text(each.size_bytes or None), age_text(each.since_ns)
            rows.append((each.state, size, age, key, each.reason))
        print_table(("state", "size", "age", "path", "reason"), rows, right=(1, 2), heading="path")
    else:
        say_remark(f"{path}: all is safe: every closed file is in the store")
    return 0
