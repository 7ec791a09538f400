"""A report as text. No line has more than 80 columns, also in a pipe: reports go into mails and tickets."""

import os
import textwrap
from collections.abc import Iterator, Sequence

from rich.cells import cell_len, chop_cells

from mount.cli.report import words
from mount.cli.report.figures import CostReport, ReportedRun
from mount.console.output import LISTED, plain_text, size_text, table_lines

COLUMNS = 80
LISTED_FAILURES = 10


def report_lines(report: CostReport) -> list[str]:
    """Returns the details of one run, or a table of several, and then the space."""
    if len(report.runs) == 1:
        lines = list(_run_lines(report.runs[0]))
    elif report.runs:
        lines = list(_overview_lines(report))
    else:
        lines = _paragraph(words.empty_text(report), 0)
    for title, rows in (("run", report.by_run), ("user", report.by_user)):
        if rows:
            columns = f"Space by {title}", "memory", "store"
            lines += ["", *_table(columns, words.space_cells(report, rows))]
    return lines


def warning_lines(report: CostReport) -> list[str]:
    return [line for remark in report.remarks for line in _paragraph(f"warning: {remark}", 0)]


def _paragraph(text: str, indent: int = 2) -> list[str]:
    width = COLUMNS - indent
    lines = textwrap.wrap(plain_text(text), width, break_on_hyphens=False)
    return [" " * indent + part for line in lines for part in chop_cells(line, width)]


def _table(columns: Sequence[str], rows: Sequence[Sequence[str]]) -> Iterator[str]:
    """Yields a table of names and figures. A name that is too long gets lines of its own."""
    listed = rows[:LISTED]
    figures = table_lines(columns[1:], [row[1:] for row in listed], range(len(columns)))
    names = [columns[0], *(f"  {plain_text(row[0])}" for row in listed)]
    room = COLUMNS - max(map(len, figures)) - 2
    width = max((cell_len(name) for name in names if cell_len(name) <= room), default=0)
    for name, cells in zip(names, figures, strict=True):
        if cell_len(name) > width:
            yield from _paragraph(name[2:])
            yield f"{'':{width}}  {cells}"
        else:
            yield f"{name}{' ' * (width - cell_len(name))}  {cells}"
    if len(rows) > LISTED:
        yield f"  ... and {len(rows) - LISTED} more; --json and --html have all"


def _run_lines(run: ReportedRun) -> Iterator[str]:
    costs = run.costs
    yield from _paragraph(run.path, 0)
    yield from _paragraph(words.period_text(run))
    yield from ("", "Saves")
    yield from _paragraph(
        f"{words.saves_text(costs)}, and wrote {size_text(costs.saves.total_bytes)}."
    )
    if costs.saves.left_out:
        yield from _paragraph(f"{words.left_out_text(costs)}.")
    yield from _paragraph(words.last_uploads_text(costs))
    if costs.saves.count:
        yield from _table(("", "median", "maximum"), words.save_rows(costs))
        yield from _paragraph(words.BACKGROUND)
    yield from ("", "Failures")
    share = words.share_text(words.lost_share(costs))
    summary = f"{words.failures_text(costs)} of training"
    summary += "." if words.UNKNOWN in summary else f", {share} of the run's time."
    yield from _paragraph(summary if costs.failures else "None.")
    if len(costs.failures) > LISTED_FAILURES:
        yield f"  These are the last {LISTED_FAILURES}; --json and --html have all."
    for failure in costs.failures[-LISTED_FAILURES:]:
        yield from _paragraph(f"{words.time_text(failure.at_ns)}  {words.cause_text(failure)}")
        yield from _paragraph(f"lost {words.loss_text(failure)}; {words.reload_text(failure)}", 4)
    if resumes := words.other_resumes(costs):
        yield from ("", "Resumes without a failure")
        if len(resumes) > LISTED_FAILURES:
            yield f"  These are the last {LISTED_FAILURES}; --json and --html have all."
        for resume in resumes[-LISTED_FAILURES:]:
            yield f"  {words.time_text(resume.at_ns)}  {words.resume_text(resume)}"
    yield from ("", "Advice")
    for sentence in words.advice_sentences(costs):
        yield from _paragraph(sentence)


def _overview_lines(report: CostReport) -> Iterator[str]:
    rows = [
        (
            os.path.relpath(path, report.path),
            words.seconds_text(costs.running_s),
            str(costs.saves.count),
            words.share_text(costs.saves.share),
            str(len(costs.failures)),
            words.seconds_text(costs.lost_s) if costs.failures else "-",
            "-" if costs.saves.interval_s is None else words.seconds_text(costs.saves.interval_s),
            "-" if costs.advice is None else words.seconds_text(costs.advice.interval_s),
        )
        for path, _, costs in report.runs
    ]
    yield from _paragraph(report.path, 0)
    yield from _paragraph(words.total_text(report))
    yield ""
    yield from _table(
        ("Runs", "time", "saves", "saving", "failures", "lost", "interval", "advice"), rows
    )
    yield ""
    yield from _paragraph(words.BACKGROUND)
    if any(run.costs.advice is None and run.costs.saves.length_s for run in report.runs):
        yield "  A run with too few failures for a rate gets advice only with --mtbf."
    yield "  `ckptfs report RUN` has the details of a run."
