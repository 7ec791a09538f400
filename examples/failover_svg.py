#!/usr/bin/env python3
"""Runs examples/three_nodes.sh, and draws its output as an animated terminal: save on node a, kill it, load on node c.

    sudo python3 examples/failover_svg.py docs/failover.svg

The animation shows the real text and timing, but pauses are at most two seconds long. It leaves out the measured
times, which belong to docs/benchmarks.md. Standard library only.
"""

import re
import subprocess
import sys
import time
from html import escape
from pathlib import Path
from typing import NamedTuple

# The animation starts with the first of these headings, and ends before the second.
FIRST, LAST = "torch.save on node a", "the lease of node a"
OMITTED = re.compile(r"  took |real|user|sys|/mnt/|backing files|\s*$")
COLUMNS, LINE_PX, CHARACTER_PX = 80, 20, 8.43
PAUSE_S, READING_S = 2.0, 6.0


class Line(NamedTuple):
    """A line of output. *after_s*: seconds since the previous line."""

    text: str
    after_s: float

    @property
    def is_heading(self) -> bool:
        return self.text.startswith("== ")


def record(command: list[str]) -> list[Line]:
    """Runs a command, and returns its output with the time of each line."""
    lines = []
    previous_s = time.monotonic()
    with subprocess.Popen(
        command, stdout=subprocess.PIPE, stderr=subprocess.STDOUT, text=True
    ) as running:
        assert running.stdout is not None
        for text in running.stdout:
            now_s = time.monotonic()
            lines.append(Line(text.rstrip(), now_s - previous_s))
            previous_s = now_s
    if running.returncode:
        sys.exit("\n".join(line.text for line in lines[-20:]))
    return lines


def select(lines: list[Line]) -> list[Line]:
    """Returns the lines that the animation shows."""
    texts = [line.text for line in lines]
    first = next(at for at, text in enumerate(texts) if FIRST in text)
    last = next(at for at, text in enumerate(texts) if LAST in text)
    return [line for line in lines[first:last] if not OMITTED.match(line.text)]


def draw(lines: list[Line]) -> str:
    """Returns an SVG in which the lines appear one after the other, in an endless loop."""
    at_s, times = 0.5, []
    for line in lines:
        at_s += min(line.after_s, PAUSE_S)
        times.append(at_s)
    total_s = at_s + READING_S
    styles, texts = [], []
    for number, (line, begin_s) in enumerate(zip(lines, times, strict=True)):
        percent = 100 * begin_s / total_s
        styles.append(
            f"@keyframes l{number}{{0%,{percent:.2f}%{{opacity:0}}{percent + 0.01:.2f}%,100%{{opacity:1}}}}"
        )
        kind = "heading" if line.is_heading else "output"
        text = escape(line.text.removeprefix("== ")[:COLUMNS])
        attributes = f'x="16" y="{(number + 2) * LINE_PX}" class="{kind}" xml:space="preserve"'
        texts.append(
            f'<text {attributes} style="animation:l{number} {total_s:.2f}s infinite">{text}</text>'
        )
    width, height = round(COLUMNS * CHARACTER_PX + 32), (len(lines) + 2) * LINE_PX
    return "\n".join(
        [
            f'<svg xmlns="http://www.w3.org/2000/svg" viewBox="0 0 {width} {height}" role="img">',
            "<title>Save on node a, kill node a, load on node c</title>",
            "<style>",
            "text{font:14px ui-monospace,Menlo,Consolas,monospace;white-space:pre;fill:#c9d1d9}",
            ".heading{fill:#7ee787;font-weight:bold}",
            "@media(prefers-reduced-motion){text{animation:none!important}}",
            *styles,
            "</style>",
            f'<rect width="{width}" height="{height}" rx="8" fill="#0d1117"/>',
            *texts,
            "</svg>\n",
        ]
    )


def main() -> None:
    """Writes the SVG to the path in the first argument."""
    script = Path(__file__).with_name("three_nodes.sh")
    Path(sys.argv[1]).write_text(draw(select(record([str(script)]))))


if __name__ == "__main__":
    main()
