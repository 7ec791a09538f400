"""`ckptfs report`: shows what checkpoints and failures cost, and how often to save."""

import os
import time
from collections.abc import Callable
from pathlib import Path

import click

from fs import presence
from fs.errors import CkptfsError
from mount.cli.report import figures
from mount.console.output import (
    Duration,
    json_option,
    or_only_mount,
    print_json,
    say,
)
from mount.protocol import client
from mount.protocol.calls import ask_worker, path_of
from mount.protocol.history import HistoryAnswer, HistoryRequest
from mount.system import run_dir

_Source = tuple[HistoryAnswer, str, Callable[[str], str]]  # with the path, and that of any other


def _positive(
    context: click.Context, parameter: click.Parameter, seconds: float | None
) -> float | None:
    if seconds is not None and not 0.001 <= seconds < 1e11:
        raise click.BadParameter("must be a time above zero, such as 8h or 7d")
    return seconds


@click.command(short_help="Show what saves and failures cost, and how often to save.")
@click.argument("path", metavar="[RUN]", required=False, callback=or_only_mount, type=click.Path())
@click.option(
    "--since",
    "since_s",
    type=Duration(),
    callback=_positive,
    help="Count only this much of the past (12h, 7d).",
)
@click.option(
    "--mtbf",
    "mtbf_s",
    type=Duration(),
    callback=_positive,
    help="Mean time between the failures of a job (default: as seen, from three failures on).",
)
@click.option(
    "--html",
    "page_path",
    type=click.Path(dir_okay=False, path_type=Path),
    help="Also write a page with a timeline. It needs no network.",
)
@json_option
def report(
    path: str, since_s: float | None, mtbf_s: float | None, page_path: Path | None, as_json: bool
) -> None:
    """Show the saves, failures, memory and store of the runs in the directory RUN, and the interval that wastes least.

    Without RUN: the whole mount. RUN may also lie in a directory store that is not mounted, or above several.

    Example: ckptfs report /ckpt/run-7 --since 7d --mtbf 8h
    """
    from mount.cli.report import page, text  # slow to import

    since_ns = 0 if since_s is None else max(0, time.time_ns() - int(since_s * 1e9))
    try:
        answer, relative, local_path = _ask_mount(path)
    except run_dir.NoSuchMount:
        if (source := _read_store(path)) is None:
            raise
        answer, relative, local_path = source
    result = figures.make_report(
        answer,
        os.path.normpath(local_path(relative)),
        lambda key: os.path.normpath(local_path(path_of(key))),
        since_ns,
        mtbf_s,
    )
    if page_path is not None:
        page_path.write_text(page.report_page(result), encoding="utf-8")
    if as_json:
        print_json(figures.as_json(result))
        return
    for line in text.report_lines(result):
        say(line)
    for line in text.warning_lines(result):
        say(line, "yellow", err=True)


def _ask_mount(path: str) -> _Source:
    run, relative = run_dir.find_by_path(os.path.realpath(path) if os.path.islink(path) else path)
    try:
        return ask_worker(run, HistoryRequest(os.fsencode(relative))), relative, run.local_path
    except CkptfsError as error:
        raise client.with_user_path(path, error) from error


def _read_store(path: str) -> _Source | None:
    """Returns the history of the directory store that a path lies in, or None. Raises CkptfsError."""
    from mount.cli.report.last_line import command_for_bucket
    from mount.cli.report.unmounted import describe_parent, describe_store, store_above

    if path.startswith("s3://"):
        raise click.UsageError(f"{path}: a bucket must be mounted: {command_for_bucket(path)}")
    real = Path(os.path.realpath(path))
    if (store := store_above(real)) is None:
        if (runs := describe_parent(real)) is None:
            return None
        return runs, ".", lambda inside: os.path.join(real, inside)
    answer = describe_store(store, real)
    if not answer.runs and not presence.is_dir(real):
        raise CkptfsError(f"{path}: no such directory; name the one in which the job saves")
    return answer, str(real.relative_to(store)), lambda inside: os.path.join(store, inside)
