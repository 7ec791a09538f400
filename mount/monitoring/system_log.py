"""Repeats a line of a mount's log in the system log, because a reboot erases the former."""

import logging
import os
import syslog

from fs import presence
from mount.monitoring.log_format import one_line
from mount.system.run_dir import RunDir


def say_lasting(
    log: logging.Logger, run: RunDir, level: int, line: str, priority: int = syslog.LOG_NOTICE
) -> None:
    """Logs a line. A daemon in the foreground already writes to a log that lasts."""
    log.log(level, "%s", line)
    if presence.exists(run.log) and os.path.samestat(os.fstat(2), run.log.stat()):
        syslog.openlog("ckptfs", facility=syslog.LOG_DAEMON)
        syslog.syslog(priority, one_line(f"{run.mountpoint()}: {line}"))
