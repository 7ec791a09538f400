"""The orders in which programs go through the names of a directory. Pure."""

import re
from collections.abc import Mapping

_DIGITS = re.compile(rb"\d+")


def usual_orders[T](names: Mapping[T, bytes]) -> list[list[T]]:
    """Returns the keys as they are listed, sorted by text and by number, and the last two reversed."""
    by_text = sorted(names, key=names.__getitem__)
    by_number = sorted(names, key=lambda key: _DIGITS.sub(lambda run: run[0].zfill(20), names[key]))
    return [list(names), by_text, by_number, by_text[::-1], by_number[::-1]]
