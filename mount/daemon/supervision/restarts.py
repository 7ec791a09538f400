"""Keeps the settings for the next workers, and the results of `ckptfs restart` and `ckptfs config reload`."""

import json
import logging
from pathlib import Path
from typing import Any

from mount.monitoring import log_format
from mount.system.shared_state import RELOAD_FILE

log = logging.getLogger("ckptfs.supervisor")


class Restarts:
    """The restarts on request. *config*: the user's settings, which a restart may change."""

    def __init__(self, run_dir: Path, config: dict[str, Any]) -> None:
        self.config = config
        self.ended = 0
        self.error = ""  # of the last one
        self._run_dir = run_dir
        self._config_before: dict[str, Any] | None = None

    @property
    def is_running(self) -> bool:
        return self._config_before is not None

    def begin(self) -> None:
        log.info("restarting the worker on request")
        self._config_before = self._config_before or self.config
        self._reload()

    def end(self, error: str) -> None:
        """Records the result. After an *error*, later workers get the previous settings."""
        if error and self._config_before is not None:
            log.error("not restarted: %s", error)
            self.config = self._config_before
            log_format.configure(self.config, "supervisor")
        self._config_before = None
        self.ended += 1
        self.error = error

    def _reload(self) -> None:
        """Reads settings that `ckptfs config reload` has changed (mount.config.active), for the next workers."""
        try:
            self.config = json.loads((self._run_dir / RELOAD_FILE).read_bytes())
        except FileNotFoundError:
            return
        except (OSError, ValueError) as error:
            log.error(
                "cannot read %s: %s; keeping the current settings",
                self._run_dir / RELOAD_FILE,
                error,
            )
            return
        log_format.configure(self.config, "supervisor")
