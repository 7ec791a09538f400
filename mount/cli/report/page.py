"""A report as one HTML page.

Invariants:
- The page has no script and loads nothing. Its policy forbids both.
- It is built as a tree of elements, so every name stays text.
"""

import time
from collections.abc import Iterable, Iterator, Sequence
from xml.etree.ElementTree import Element, tostring

from mount.cli.report import words
from mount.cli.report.figures import CostReport, ReportedRun
from mount.console.output import count_text, plain_text, size_text
from replicator.saves.history.costs import RunCosts
from replicator.saves.history.events import SaveEvent

POLICY = "default-src 'none'; style-src 'unsafe-inline'"
MAX_TICKS = 7
MINUTE_S, HOUR_S, DAY_S = 60, 3600, 86_400
TICKS_S = (
    *(count * unit for unit in (1, MINUTE_S) for count in (1, 2, 5, 10, 15, 30)),
    *(count * HOUR_S for count in (1, 2, 3, 6, 12)),
)
LEGEND = {
    "train": "training",
    "save": "save",
    "lost": "lost work",
    "failure": "failure",
    "reload": "until loaded again",
}
STYLE = """
:root { color-scheme: light dark; --page: #f4f5f7; --card: #fff; --text: #1b2230; --dim: #596273;
  --line: #dde1e7; --train: #9cc7ee; --save: #174a8b; --lost: #f0a03c; --failure: #c22a2a; --tint: #eaf3fc }
@media (prefers-color-scheme: dark) { :root { --page: #12151b; --card: #1c212b; --text: #e6e9ef;
  --dim: #a0a9b9; --line: #39414f; --train: #35628f; --save: #b5d7fb; --failure: #ff7272; --tint: #222f41 } }
* { box-sizing: border-box; print-color-adjust: exact }
body { margin: 0 auto; padding: 20px; max-width: 1120px; background: var(--page); color: var(--text);
  font: 14px/1.45 system-ui, sans-serif; overflow-wrap: anywhere }
h1 { font-size: 21px; margin: 0 } h2 { font-size: 17px; margin: 0 } p { margin: 4px 0 }
section { background: var(--card); border: 1px solid var(--line); border-radius: 8px; padding: 18px 20px;
  margin-top: 14px; break-inside: avoid }
.dim, th, .axis, .legend, .tiles span { color: var(--dim); font-size: 12.5px; font-weight: normal }
.tiles, .pair, .legend { display: flex; flex-wrap: wrap; gap: 8px 32px; margin-top: 14px }
.tiles div { flex: 1 1 170px } .tiles b { display: block; font-size: 24px }
.pair > div { flex: 1 1 300px } .pair > .wide { flex: 2 1 520px }
.advice, .warning { background: var(--tint); border-radius: 6px; padding: 10px 14px; margin-top: 14px }
.warning { border: 1px solid var(--lost) }
table { border-collapse: collapse; width: 100%; font-size: 13px; font-variant-numeric: tabular-nums }
td, th { text-align: left; vertical-align: top; padding: 4px 12px 4px 0; border-bottom: 1px solid var(--line) }
.wide td { min-width: 5em }
.figures :is(td, th) + * { text-align: right; white-space: nowrap; padding: 4px 0 4px 12px }
.timeline { position: relative; height: 64px; margin-top: 18px; border-bottom: 1px solid var(--dim) }
.timeline i { position: absolute; top: 12px; height: 30px; min-width: 2px }
.train { background: var(--train) } .save { background: var(--save) } .reload { background: var(--line) }
.lost { background: repeating-linear-gradient(135deg, var(--lost) 0 4px, #c97a14 4px 6px) }
.failure { background: var(--failure) }
.timeline .save { top: 45px; height: 14px } .timeline .sum { opacity: .45 }
.timeline .failure { top: 0; height: 42px; margin-left: -1px }
.timeline .failure::before { content: ""; position: absolute; left: -5px; border: 6px solid transparent;
  border-top: 8px solid var(--failure) }
.axis { position: relative; height: 22px }
.axis span { position: absolute; padding: 3px 4px 0; white-space: nowrap; border-left: 1px solid var(--dim) }
.legend { gap: 2px 18px; margin-top: 8px }
.legend i { display: inline-block; width: 11px; height: 11px; margin-right: 6px }
@media (max-width: 720px) { body { padding: 8px }
  .axis span:not(:nth-child(3n + 1)), .axis span:last-child { display: none } }
"""


def _tag(name: str, /, *children: Element | str, **attributes: str) -> Element:
    """Returns an element. *name*: "p", or "p.dim" with a class."""
    name, *classes = name.split(".")
    element = Element(name, {key: plain_text(value) for key, value in attributes.items()})
    if classes:
        element.set("class", " ".join(classes))
    for child in children:
        if isinstance(child, Element):
            element.append(child)
        elif len(element):
            element[-1].tail = plain_text(child)
        else:
            element.text = plain_text(child)
    return element


def _table(name: str, columns: Sequence[str], rows: Iterable[Sequence[str]]) -> Element:
    head = _tag("tr", *(_tag("th", column) for column in columns))
    return _tag(name, head, *(_tag("tr", *(_tag("td", cell) for cell in row)) for row in rows))


def report_page(report: CostReport) -> str:
    """Returns the HTML of a report."""
    title = f"Checkpoints and failures in {report.path}"
    head = _tag(
        "head",
        _tag("meta", charset="utf-8"),
        _tag("meta", content=POLICY, **{"http-equiv": "Content-Security-Policy"}),
        _tag("meta", name="viewport", content="width=device-width, initial-scale=1"),
        _tag("title", title),
        _tag("style", " ".join(STYLE.split())),
    )
    body = _tag("body", _tag("h1", title))
    if len(report.runs) > 1:
        body.append(_tag("p", words.total_text(report)))
    body.extend([_tag("p.warning", f"Warning: {remark}") for remark in report.remarks])
    body.extend(list(map(_run_section, report.runs)) or [_tag("section", words.empty_text(report))])
    if report.by_run:
        tables = (
            _table("table.figures", (name, "memory", "store"), words.space_cells(report, rows))
            for name, rows in (("run", report.by_run), ("user", report.by_user))
        )
        pair = _tag("div.pair", *(_tag("div", table) for table in tables))
        body.append(_tag("section", _tag("h2", "Space"), pair))
    return f"<!doctype html>\n{tostring(_tag('html', head, body, lang='en'), 'unicode', method='html')}\n"


def _run_section(run: ReportedRun) -> Element:
    costs = run.costs
    advice, *reasons = words.advice_sentences(costs)
    saves = _table("table.figures", ("a save", "median", "maximum"), words.save_rows(costs))
    rows = [
        (
            words.time_text(one.at_ns),
            words.cause_text(one),
            words.loss_text(one),
            words.reload_text(one),
        )
        for one in costs.failures
    ]
    rows += [
        (words.time_text(one.at_ns), "none", "-", words.resume_text(one))
        for one in words.other_resumes(costs)
    ]
    failures = _table("table", ("time", "failure", "lost", "restart"), sorted(rows))
    note = f"{words.left_out_text(costs)}. " * bool(costs.saves.left_out) + words.BACKGROUND
    note = f"{words.last_uploads_text(costs)} {note}".lstrip()
    legend = (_tag("span", _tag(f"i.{kind}"), label) for kind, label in LEGEND.items())
    return _tag(
        "section",
        _tag("h2", run.path),
        _tag("p.dim", words.period_text(run)),
        _tag("div.tiles", *_tiles(costs)),
        *_timeline(costs),
        _tag("div.legend", *legend),
        _tag("p.advice", _tag("b", advice), " ".join(["", *reasons]).replace("`", "")),
        _tag(
            "div.pair",
            _tag("div", saves, _tag("p.dim", note)),
            _tag("div.wide", *([failures] if rows else [])),
        ),
    )


def _tiles(costs: RunCosts) -> Iterator[Element]:
    saves, failures = costs.saves, count_text(len(costs.failures), "failure")
    reloads_s = [one.reload_s for one in costs.failures if one.reload_s is not None]
    for figure, label in (
        (words.share_text(saves.share), f"of the time in {count_text(saves.count, 'save')}"),
        (words.share_text(words.lost_share(costs)), f"of the time lost to {failures}"),
        (words.seconds_text(sum(reloads_s)) if reloads_s else "-", "until jobs had loaded again"),
        (size_text(saves.total_bytes), "saved"),
    ):
        yield _tag("div", _tag("b", figure), _tag("span", label))


# the timeline


def _bars(costs: RunCosts) -> Iterator[tuple[str, int, int, str]]:
    """Yields the class, start, end and description of each bar, the lowest first."""
    for began_ns, ended_ns in costs.alive:
        length = words.seconds_text((ended_ns - began_ns) / 1e9)
        yield "train", began_ns, ended_ns, f"a job ran for {length}"
    for failure in costs.failures:
        if failure.reload_s is not None:
            loaded_ns = failure.at_ns + int(failure.reload_s * 1e9)
            yield "reload", failure.at_ns, loaded_ns, words.reload_text(failure)
        for began_ns, ended_ns in costs.alive:
            lost = max(began_ns, failure.lost_since_ns), min(ended_ns, failure.at_ns)
            if lost[0] < lost[1]:
                yield "lost", *lost, f"lost {words.loss_text(failure)}"
    for save in costs.events:
        yield "save.sum" if save.count > 1 else "save", save.began_ns, save.ended_ns, _about(save)
    for failure in costs.failures:
        yield "failure", failure.at_ns, failure.at_ns, words.cause_text(failure)


def _about(save: SaveEvent) -> str:
    name = count_text(save.count, "save") if save.step is None else f"step {save.step}"
    length = "" if save.busy_ns is None else f" in {words.seconds_text(save.busy_ns / 1e9)}"
    return f"{name}, {size_text(save.size)}{length}"


def _timeline(costs: RunCosts) -> tuple[Element, Element]:
    bars = list(_bars(costs))
    first_ns = costs.alive[0][0]
    length_ns = max(1, max(ended_ns for _, _, ended_ns, _ in bars) - first_ns)

    def percent(at_ns: int) -> float:
        return 100 * max(0, at_ns - first_ns) / length_ns

    label = {"aria-label": f"Timeline: {words.saves_text(costs)}; {words.failures_text(costs)}"}
    timeline, axis = _tag("div.timeline", role="img", **label), _tag("div.axis")
    for kind, began_ns, ended_ns, about in bars:
        style = f"left:{percent(began_ns):.3f}%;width:{percent(ended_ns) - percent(began_ns):.3f}%"
        timeline.append(
            _tag(f"i.{kind}", style=style, title=f"{words.time_text(began_ns)}: {about}")
        )
    for at_ns, text in _ticks(first_ns, length_ns):
        axis.append(_tag("span", text, style=f"left:{percent(at_ns):.3f}%"))
    return timeline, axis


def _ticks(first_ns: int, length_ns: int) -> Iterator[tuple[int, str]]:
    """Yields round local times. The last tenth of the axis has none, so that each label has room."""
    least_s = length_ns / 1e9 / MAX_TICKS
    step_s = next((one for one in TICKS_S if one >= least_s), (int(least_s) // DAY_S + 1) * DAY_S)
    layout = "%H:%M:%S" if step_s < MINUTE_S else "%a %H:%M" if step_s < DAY_S else "%b %d"
    step_ns, zone_ns = step_s * 10**9, time.localtime(first_ns / 1e9).tm_gmtoff * 10**9
    start_ns = first_ns + -(first_ns + zone_ns) % step_ns
    for at_ns in range(start_ns, first_ns + length_ns * 9 // 10, step_ns):
        yield at_ns, words.time_text(at_ns, layout)
