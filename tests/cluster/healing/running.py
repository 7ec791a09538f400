"""Runs a series inside its namespaces. It prints the main events; series.log has all."""

import logging
import os
import sys
from collections.abc import Callable
from pathlib import Path
from typing import NoReturn

from tests.cluster.healing.site import Site

log = logging.getLogger(__name__)


def run[S: Site](kind: type[S], seed: int, logs: Path, play: Callable[[S], None]) -> NoReturn:
    """Exits without waiting for any process: the kernel ends them all with this one."""
    _start_logging(logs)
    site, status = None, 1
    try:
        site = kind(seed, logs)
        play(site)
        status = 0
    except Exception, KeyboardInterrupt:
        log.exception("seed %d has failed", seed)
        if site is not None:
            site.keep_evidence()
    finally:
        os._exit(status)


def _start_logging(logs: Path) -> None:
    console, file = logging.StreamHandler(sys.stdout), logging.FileHandler(logs / "series.log")
    console.setLevel(logging.INFO)
    own = logging.getLogger("tests.cluster")
    own.setLevel(logging.DEBUG)
    own.propagate = False
    for handler in (console, file):
        handler.setFormatter(logging.Formatter("%(asctime)s.%(msecs)03d %(message)s", "%H:%M:%S"))
        own.addHandler(handler)
