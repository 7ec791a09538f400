"""The settings of a running mount, as files in its run directory, and how to reload them.

Invariants:
- A reload applies all changes or none. If a changed setting needs a remount, the error names it.
- The supervisor never reads the settings of an earlier mount, because `save_for_mount` deletes them.
"""

import json
import os
from pathlib import Path
from typing import Any, NamedTuple

import msgspec

from fs.errors import CkptfsError
from mount.config.loader import DEFAULT, INHERITED, GivenValue, LoadedSettings, load_with_overrides
from mount.config.settings import RELOADABLE, ConfigError, Settings
from mount.config.spellings import normalise
from mount.system.run_dir import RunDir
from mount.system.shared_state import PORT_FILE, RELOAD_FILE

CONFIG_FILE = "config.json"


class ActiveSettings(msgspec.Struct, frozen=True):
    """The contents of config.json."""

    settings: Settings
    origins: dict[str, str]
    path: str | None
    given: list[GivenValue]


class EffectiveValue(NamedTuple):
    """A setting in use. *origin*: where it was set. *can_reload*: whether it can change without a remount."""

    key: str
    value: Any
    origin: str
    can_reload: bool


def save_for_mount(run: RunDir, loaded: LoadedSettings) -> None:
    """Saves the settings of a new mount."""
    for name in (RELOAD_FILE, PORT_FILE):
        (run.path / name).unlink(missing_ok=True)
    _write(run, {CONFIG_FILE: _encode(loaded)})


def save_store(run: RunDir, url: str) -> None:
    """Replaces the URL of the store in the settings of an ended mount. Raises CkptfsError."""
    before, replace = read(run), msgspec.structs.replace
    now = replace(before, settings=replace(before.settings, durable=url))
    _write(run, {CONFIG_FILE: msgspec.json.encode(now)})


def _encode(loaded: LoadedSettings) -> bytes:
    path = None if loaded.path is None else os.path.abspath(loaded.path)
    return msgspec.json.encode(ActiveSettings(loaded.settings, loaded.origins, path, loaded.given))


def _write(run: RunDir, files: dict[str, bytes]) -> None:
    """Replaces all of these files, or none if there is no space. Raises CkptfsError."""
    temporary = {name: run.path / f"{name}.new" for name in files}
    try:
        for name, path in temporary.items():
            path.touch(mode=0o600)
            path.write_bytes(files[name])
    except OSError as error:
        raise CkptfsError(f"{run.path}: cannot save the settings: {error.strerror}") from error
    for name, path in temporary.items():
        path.rename(run.path / name)


def read(run: RunDir) -> ActiveSettings:
    """Reads the settings in use. Raises ConfigError if the file is missing or damaged."""
    path = run.path / CONFIG_FILE
    try:
        return msgspec.json.decode(path.read_bytes(), type=ActiveSettings)
    except FileNotFoundError:
        text = "missing: an older version of ckptfs mounted this; unmount it and mount it again"
        raise ConfigError(f"{path}: {text}") from None
    except (OSError, msgspec.DecodeError) as error:
        raise ConfigError(f"{path}: {error}") from error


def given_keys(run: RunDir) -> frozenset[str]:
    """Returns the keys that the user of a mount has set on this node; none if its settings cannot be read."""
    try:
        return frozenset(key for key, origin in read(run).origins.items() if origin != INHERITED)
    except ConfigError:
        return frozenset()


def list_values(active: ActiveSettings, name: str) -> list[EffectiveValue]:
    """Returns all settings, in the order of docs/configuration.md. *name*: the name of the mount."""
    found = []
    for key, can_reload in reloadable().items():
        origin = active.origins.get(key, DEFAULT)
        value = msgspec.to_builtins(getattr(active.settings, key))
        if key == "name":
            value = value or name
        found.append(EffectiveValue(key, value, origin, can_reload))
        if key == "s3":
            found[-1:] = [
                EffectiveValue(
                    f"s3.{each}", value[each], active.origins.get(f"s3.{each}", origin), can_reload
                )
                for each in value
            ]
    return found


def to_json_types(values: dict[str, Any] | Settings) -> dict[str, Any]:
    """Converts values to types that JSON supports."""
    return dict(msgspec.to_builtins(values))


def reloadable() -> dict[str, bool]:
    """Returns for each key whether it can change without a remount."""
    return {key: key in RELOADABLE for key in Settings.__struct_fields__}


def load_changed(run: RunDir) -> tuple[LoadedSettings, list[str]]:
    """Reads the configuration file of a mount again. Returns the settings and the changed keys.

    Variables and flags keep their values from the mount. Raises ConfigError, also if a change needs a remount.
    """
    before = read(run)
    path = None if before.path is None else Path(before.path)
    loaded = load_with_overrides(path, before.given)
    if "transfers" not in loaded.origins | before.origins:  # this process may have other cores
        kept = msgspec.structs.replace(loaded.settings, transfers=before.settings.transfers)
        loaded = loaded._replace(settings=kept)
    loaded.check_complete()
    loaded.check_mountpoint(run.mountpoint())
    fields = Settings.__struct_fields__
    changed = [
        key
        for key in fields
        if normalise(key, getattr(before.settings, key)) != getattr(loaded.settings, key)
    ]
    fixed = [key for key in changed if key not in RELOADABLE]
    if fixed:
        was, now = getattr(before.settings, fixed[0]), getattr(loaded.settings, fixed[0])
        more = f" (also changed: {', '.join(fixed[1:])})" if fixed[1:] else ""
        raise ConfigError(
            f"{path}: changing {fixed[0]} from {was!r} to {now!r} needs a remount{more}; nothing was changed: "
            f"undo this change, or unmount and mount again"
        )
    return loaded, changed


def save_for_reload(run: RunDir, loaded: LoadedSettings) -> None:
    """Saves changed settings. The supervisor reads them when it replaces the worker."""
    settings = json.dumps(for_worker(run, loaded.settings)).encode()
    _write(run, {RELOAD_FILE: settings, CONFIG_FILE: _encode(loaded)})


def for_worker(run: RunDir, settings: Settings) -> dict[str, Any]:
    """Returns the settings for supervisor and workers. The paths of rules are relative to the mount."""
    settings = settings.at(run.mountpoint())
    rules = [rule.given() for rule in settings.rules]
    return to_json_types(settings) | {"name": run.name, "rules": rules}
