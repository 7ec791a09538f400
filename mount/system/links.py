"""Finds out how fast this machine's network is."""

import contextlib
from pathlib import Path

INTERFACES = Path("/sys/class/net")


def fastest_link_gbit() -> float:
    """Returns the speed of the fastest network card; 0 if none reports one, as in most containers and clouds."""
    fastest_mbit = 0
    for device in INTERFACES.glob("*/device"):  # a virtual interface reports an invented speed
        with contextlib.suppress(OSError, ValueError):
            fastest_mbit = max(fastest_mbit, int((device.parent / "speed").read_text()))
    return fastest_mbit / 1000
