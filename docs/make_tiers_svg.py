"""Generates docs/tiers.svg: `python docs/make_tiers_svg.py`. Standard library only."""

from html import escape
from pathlib import Path

WIDTH, TOP, HEIGHT = 960, 36, 440
INK, PAPER, LINE = "#1f2933", "#ffffff", "#52606d"
FILLS = {
    "job": "#e3f2fd",
    "arena": "#fff3cd",
    "peer": "#e6f4ea",
    "tier": "#ede7f6",
    "etcd": "#f1f3f5",
}


def box(x: int, y: int, width: int, height: int, fill: str, title: str, *lines: str) -> str:
    """Draws a box with a title and lines of text."""
    elements = [
        f'<rect x="{x}" y="{y}" width="{width}" height="{height}" rx="8" fill="{FILLS[fill]}" stroke="{LINE}"/>',
        text(x + width / 2, y + 26, title, size=16, bold=True),
    ]
    elements += [
        text(x + width / 2, y + 50 + 19 * at, line, size=13) for at, line in enumerate(lines)
    ]
    return "\n".join(elements)


def text(
    x: float, y: float, words: str, *, size: int, bold: bool = False, anchor: str = "middle"
) -> str:
    """Draws one line of text, centred at *x* unless *anchor* says otherwise."""
    weight = ' font-weight="bold"' if bold else ""
    attributes = f'x="{x:g}" y="{y:g}" font-size="{size}" text-anchor="{anchor}"'
    return f'<text {attributes} fill="{INK}"{weight}>{escape(words)}</text>'


def arrow(
    x1: int, y1: int, x2: int, y2: int, words: str = "", *, dashed: bool = False, dy: int = -8
) -> str:
    """Draws an arrow with a label. A *dashed* arrow means work in the background."""
    dash = ' stroke-dasharray="6 4"' if dashed else ""
    attributes = f'x1="{x1}" y1="{y1}" x2="{x2}" y2="{y2}"'
    line = f'<line {attributes} stroke="{LINE}" stroke-width="2" marker-end="url(#tip)"{dash}/>'
    if words:
        line += "\n" + text((x1 + x2) / 2, (y1 + y2) / 2 + dy, words, size=12)
    return line


def tier(x: int, fill: str, title: str, line: str, survives: str) -> str:
    """Draws a tier, and the failure that files in it survive."""
    frame = box(x, 240, 250, 130, fill, title, line)
    label = (
        text(x + 125, 326, "survives", size=12)
        + "\n"
        + text(x + 125, 346, survives, size=14, bold=True)
    )
    return frame + "\n" + label


HEAD = f"""<svg xmlns="http://www.w3.org/2000/svg" viewBox="0 {TOP} {WIDTH} {HEIGHT}" width="{WIDTH}" height="{HEIGHT}"
 font-family="Helvetica, Arial, sans-serif" role="img" aria-label="The tiers of ckptfs">
<defs><marker id="tip" viewBox="0 0 10 10" refX="9" refY="5" markerWidth="7" markerHeight="7" orient="auto">
<path d="M0 0 L10 5 L0 10 z" fill="{LINE}"/></marker></defs>
<rect y="{TOP}" width="{WIDTH}" height="{HEIGHT}" fill="{PAPER}"/>"""


def svg() -> str:
    """Returns the text of docs/tiers.svg."""
    upload = "M 149 372 C 149 440, 811 440, 811 374"
    parts = [
        HEAD,
        box(
            24,
            60,
            250,
            92,
            "job",
            "training job",
            "torch.save, safetensors, cp, ...",
            "needs no change",
        ),
        arrow(276, 106, 353, 106, "close"),
        box(
            355,
            60,
            250,
            92,
            "etcd",
            "etcd",
            "names, sizes, locations of copies",
            "no file contents",
        ),
        arrow(149, 152, 149, 238),
        text(159, 200, "write, at memory speed", size=12, anchor="start"),
        tier(
            24,
            "arena",
            "1  this node's memory",
            "the kernel writes directly into it",
            "a crash of ckptfs",
        ),
        arrow(276, 305, 353, 305, "copy", dashed=True),
        tier(
            355,
            "peer",
            "2  other nodes' memory",
            "in another rack, zone or host",
            "the loss of a node",
        ),
        tier(
            686,
            "tier",
            "3  durable tier",
            "S3 or a directory, plain objects",
            "the loss of all nodes",
        ),
        f'<path d="{upload}" fill="none" stroke="{LINE}" stroke-width="2" stroke-dasharray="6 4"',
        ' marker-end="url(#tip)"/>',
        text(480, 406, "upload, following your rules, from a node that has the file", size=12),
        text(
            480,
            458,
            "A read uses the nearest copy: this node's memory, another node's, or the durable tier.",
            size=13,
        ),
        arrow(696, 96, 746, 96),
        text(758, 100, "the job waits for this", size=13, anchor="start"),
        arrow(696, 122, 746, 122, dashed=True),
        text(758, 126, "in the background", size=13, anchor="start"),
        "</svg>",
    ]
    return "\n".join(parts) + "\n"


if __name__ == "__main__":
    Path(__file__).with_name("tiers.svg").write_text(svg())
