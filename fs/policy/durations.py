"""Parses durations, for rules, settings and options of commands. Pure."""

import re

_UNITS_S = {
    name: seconds
    for names, seconds in {
        "ms msec millisecond milliseconds": 0.001,
        "s sec secs second seconds": 1,
        "m min mins minute minutes": 60,
        "h hr hrs hour hours": 3600,
        "d day days": 86400,
        "w wk week weeks": 7 * 86400,
        "y yr year years": 365 * 86400,
    }.items()
    for name in names.split()
}
_NUMBER = r"\d{1,20}(?:\.\d+)?|\.\d+"
_PIECE = re.compile(rf"({_NUMBER})\s*([a-z]+)(?:,?\s*(?:and\s+)?(?=\d))?")


class InvalidDuration(ValueError):
    """A text is not a duration. The message shows valid ones."""


def parse_duration_s(text: str, *, needs_unit: bool = False) -> float:
    """Parses "90s", "1h30m" or "30 days" into seconds. A plain number means seconds. Raises InvalidDuration."""
    plain = text.strip().lower()
    if not needs_unit and re.fullmatch(_NUMBER, plain):
        return float(plain)
    pieces = _PIECE.findall(plain)
    if any(unit in ("mo", "month", "months") for _, unit in pieces):
        raise InvalidDuration(f"{text!r}: months differ in length: write days, such as 180d")
    if not pieces or _PIECE.sub("", plain) or any(unit not in _UNITS_S for _, unit in pieces):
        raise InvalidDuration(
            f"{text!r} is not a duration: write for example 90s, 10m, 1h30m or 2d"
        )
    return sum(float(number) * _UNITS_S[unit] for number, unit in pieces)


def duration_warning(text: str) -> str:
    """Returns a warning if the author of a valid duration may have meant months, else ""."""
    match = re.search(rf"({_NUMBER})\s*M(?![A-Za-z])", text)
    if match is None or re.search(r"\d\s*[HhSs]", text):
        return ""
    return f"{match[0]} means {match[1]} minutes: write {match[1]}m, or {float(match[1]) * 30:g}d for months"
