"""Searches names with the regular expression in the `group` of a rule.

An expression such as `(?:\\w|[a-z])*-` tries each way to split a name, and nothing interrupts the standard `re`.

Invariant: an attempt ends after MAX_SEARCH_S. A name that needs longer each time does not match, with a warning.
"""

import contextlib
import functools
import logging
import re
from typing import Any

log = logging.getLogger("ckptfs.policy")

MAX_SEARCH_S = 0.02  # of CPU time; a usual search takes microseconds
ATTEMPTS = 3  # the library counts the CPU time of all threads, so one timeout proves nothing


class TimedPattern:
    """Like `re.compile(text)`, with its errors."""

    def __init__(self, text: str) -> None:
        import regex  # slow to import, and few rules have a group

        parsed = re.compile(text)
        self.pattern, self.groups, self.groupindex = text, parsed.groups, parsed.groupindex
        self._regex = regex.compile(text)
        self.search = functools.lru_cache(4096)(self._search)

    def _search(self, text: str) -> Any:
        """Returns the first match, or None."""
        for _ in range(ATTEMPTS):
            with contextlib.suppress(TimeoutError):
                return self._regex.search(text, timeout=MAX_SEARCH_S, concurrent=False)
        log.warning(
            "group %r takes too long for %r, which it skips: simplify it", self.pattern, text
        )
        return None
