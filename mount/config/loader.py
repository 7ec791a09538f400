"""Merges settings from defaults, a TOML file, environment variables and flags.

Invariants:
- The origin of every value is known.
- Errors name the key, its origin (file, variable or flag), and the allowed values.
"""

import difflib
import json
import os
import re
import typing
from collections.abc import Callable, Iterable, Iterator, Mapping
from pathlib import Path
from typing import Any, NamedTuple

import msgspec

from fs.policy.durations import duration_warning
from fs.policy.rules import InvalidRule, Rule, check_commit, covers
from fs.storage.options import InvalidStoreOption, S3Options
from mount.config.settings import DESCRIPTIONS, ConfigError, Settings, parse_domains
from mount.config.spellings import from_working_directory, is_duration, normalise, type_of
from mount.config.toml_file import is_read_once, read_toml
from mount.system.cores import usable_cores
from mount.system.links import fastest_link_gbit
from mount.system.memory import memory_limit_bytes

PREFIX = "CKPTFS_"
FILE_VARIABLE = PREFIX + "CONFIG"
OTHER_VARIABLES = frozenset(
    PREFIX + name for name in ("CONFIG", "RUN_DIR", "UNSAVED_DIR", "DEBUG", "DIR")
)
NOT_IN_THE_ENVIRONMENT = frozenset(["rules", "s3"])
VARIABLE_NAMES = {"port": "first_port"}  # Kubernetes sets CKPTFS_PORT for a service called ckptfs
FLAG_NAMES = {"token_ttl_s": "token_ttl"}
DEFAULT = "default"
INHERITED = "the cluster"  # the origin of values that `ckptfs mount --join` has received
KEY_SIMILARITY, VARIABLE_SIMILARITY = 0.6, 0.85  # difflib's ratio: finds typos, but not other words
MAX_RULES = 1000
FEWEST_DEFAULT_TRANSFERS = 8
MOST_DEFAULT_TRANSFERS = 128  # without a bucket; a download from a directory has a larger buffer
MOST_BUCKET_TRANSFERS = 256
TRANSFERS_PER_GBIT = 2.56  # a connection to Amazon S3 carries 50 MB/s, with its waits for answers
TRANSFERS_PER_CORE = 4  # at most; half as many if the link is unknown
MAX_SETTINGS_BYTES = 120 << 10  # workers get them in one argument, which Linux limits to 128 KiB


class GivenValue(msgspec.Struct, frozen=True):
    """A value, and where it was set: a file, a variable or a flag."""

    key: str
    value: Any
    origin: str


class LoadedSettings(NamedTuple):
    """Settings with the origin of each, by key (such as "s3.region").

    *path*: the file. *given*: all other values, needed to read a changed file again. *warnings*: about valid
    values that may not mean what their author expects. *declines_store*: durable is "none", and not just empty.
    """

    settings: Settings
    origins: dict[str, str]
    path: Path | None
    given: list[GivenValue]
    warnings: tuple[str, ...] = ()
    declines_store: bool = False

    def check_complete(self) -> None:
        """Raises ConfigError, with the origin of the value, if a mount needs more settings."""
        self._add_origin(self.settings.check_complete)

    def check_consistent(self) -> None:
        """Raises ConfigError if settings contradict each other."""
        self._add_origin(self.settings.check_consistent)

    def check_mountpoint(self, mountpoint: str) -> None:
        """Raises ConfigError if a rule has an absolute path outside of *mountpoint*."""
        self._add_origin(lambda: self.settings.at(mountpoint))

    def _add_origin(self, check: Callable[[], object]) -> None:
        try:
            check()
        except ConfigError as error:
            prefix = _origin_prefix(str(error), self.origins, self.path)
            raise ConfigError(f"{prefix}{error}") from error


def load(
    path: Path | None, flags: dict[str, Any], s3_flags: dict[str, Any] | None = None
) -> Settings:
    """Loads settings from file and flags. Flags that are None are ignored. Raises ConfigError."""
    return load_all(path, flags, s3_flags, {}).settings


def load_all(
    path: Path | None,
    flags: dict[str, Any],
    s3_flags: dict[str, Any] | None = None,
    environ: Mapping[str, str] | None = None,
) -> LoadedSettings:
    """Loads settings. Flags override variables, which override the file. *path*: default CKPTFS_CONFIG.

    *s3_flags*: keys of the table [s3]. Raises ConfigError.
    """
    environ = os.environ if environ is None else environ
    given = _read_environment(environ)
    for key, value in _without_none(flags).items():
        given.append(GivenValue(key, value, f"--{FLAG_NAMES.get(key, key).replace('_', '-')}"))
    for key, value in _without_none(s3_flags or {}).items():
        given.append(GivenValue(f"s3.{key}", value, f"--s3-{key.removesuffix('_url')}"))
    return load_with_overrides(chosen_file(path, environ), given)


def chosen_file(flag: Path | None, environ: Mapping[str, str]) -> Path | None:
    """Returns the configuration file of --config or of its variable, if any."""
    variable = environ.get(FILE_VARIABLE, "").strip()
    return flag or (Path(variable) if variable else None)


def _with_commit(settings: Settings, name: str | None) -> Settings:
    """Applies the flag --commit to all files whose rule has no `commit`. Raises InvalidRule."""
    if name is None:
        return settings
    if not name:
        raise InvalidRule("commit is empty: name the file that ends a save, as in 'meta.json'")
    rules = list(settings.rules)
    if not any(covers(rule.path, "**") for rule in rules):
        rules.append(Rule("**"))
    rules = [msgspec.structs.replace(rule, commit=rule.commit or name) for rule in rules]
    check_commit(name)
    return msgspec.structs.replace(settings, rules=rules)


def load_with_overrides(path: Path | None, given: list[GivenValue]) -> LoadedSettings:
    """Loads settings from a file, and overrides them with the values in *given*. Raises ConfigError.

    INHERITED values must come first in *given*. They do not override the file. If the file cannot be read again, as
    a pipe, the result has its values in `given`, and no path.
    """
    values: dict[str, Any] = {}
    origins: dict[str, str] = {}
    path = path and Path(os.path.expanduser(path))
    in_file = list(_read(path))
    warnings = [
        f"{_label(each)}: {warning}"
        for each in (*in_file, *given)
        if is_duration(each.key) and isinstance(each.value, str)
        if (warning := duration_warning(each.value))
    ]
    # a reload uses these values again, in another directory
    given = [
        GivenValue(
            each.key, from_working_directory(each.key, normalise(each.key, each.value)), each.origin
        )
        for each in given
    ]
    for key, typed, origin in map(msgspec.structs.astuple, [*in_file, *given]):
        if origin == INHERITED and key in origins:
            continue
        value = normalise(key, typed)
        table, dot, inner = key.partition(".")
        if not dot:
            values[key] = value
        elif isinstance(values.get(table, {}), dict):
            values[table] = values.get(table, {}) | {inner: value}
        origins[key] = origin
    if declines_store := values.get("durable") == "none":  # "None" is a launcher's unset variable
        values["durable"] = ""
    values.setdefault("transfers", _default_transfers(str(values.get("durable")).startswith("s3:")))
    commit = values.pop("commit") if origins.get("commit") == "--commit" else None
    try:
        _check_limits(values)
        settings = _with_commit(msgspec.convert(values, Settings), commit)
    except (msgspec.ValidationError, ConfigError, InvalidStoreOption, InvalidRule) as error:
        text = _explain(str(error))
        raise ConfigError(f"{_origin_prefix(text, origins, path)}{text}") from error
    for number, rule in enumerate(settings.rules, 1):
        warnings += [f"{path}: rule {number} {warning}" for warning in rule.warnings()]
    if path is not None and is_read_once(path):
        path, given = None, [*(each for each in in_file if each.value != {}), *given]
    return LoadedSettings(settings, origins, path, given, tuple(warnings), declines_store)


def _label(value: GivenValue) -> str:
    """Returns where a value was set. The name of a flag or variable includes the key."""
    is_named = value.origin.startswith(("--", PREFIX))
    return value.origin if is_named else f"{value.origin}: {value.key}"


def _default_transfers(has_bucket: bool) -> int:
    """Returns one transfer for each core, or as many as fill the link to a bucket. Each needs a GiB of memory."""
    cores = usable_cores()
    wanted = min(cores, MOST_DEFAULT_TRANSFERS)
    if has_bucket:
        most = TRANSFERS_PER_CORE * cores
        for_link = round(TRANSFERS_PER_GBIT * fastest_link_gbit()) or most // 2
        wanted = max(wanted, min(for_link, most, MOST_BUCKET_TRANSFERS))
    return max(FEWEST_DEFAULT_TRANSFERS, min(wanted, memory_limit_bytes() >> 30))


def _check_limits(values: dict[str, Any]) -> None:
    rules = values.get("rules")
    if isinstance(rules, dict):
        raise ConfigError("rules: begin each rule with [[rules]], in double brackets")
    if isinstance(rules, list) and len(rules) > MAX_RULES:
        raise ConfigError(f"rules: at most {MAX_RULES} are allowed: combine them with wildcards")
    size_bytes = 0
    for key, value in values.items():
        try:
            text = json.dumps(value, default=str)
        except ValueError:
            raise ConfigError(f"{key}: the number is too large") from None
        size_bytes += len(text)
        if size_bytes > MAX_SETTINGS_BYTES:
            raise ConfigError(
                f"{key}: too long: all settings may have {MAX_SETTINGS_BYTES >> 10} KiB"
            )
        if re.search(r"(?<!\\)\\u0000", text):
            raise ConfigError(f"{key}: must not contain a NUL character")


def _origin_prefix(text: str, origins: dict[str, str], path: Path | None) -> str:
    """Returns the prefix for an error message: the file or variable of the first key that the message mentions."""
    tables = {key.partition(".")[0]: origin for key, origin in origins.items() if "." in key}
    for word in re.findall(r"[a-z0-9_]+", text):
        found = origins.get(word) or origins.get(f"s3.{word}") or tables.get(word)
        if found is not None:
            return "" if found.startswith("--") else f"{found}: "
    return "" if path is None else f"{path}: "


# the file


def _read(path: Path | None) -> Iterator[GivenValue]:
    if path is None:
        return
    for key, value in read_toml(path).items():
        if key not in Settings.__struct_fields__:
            raise ConfigError(f"{path}: {_unknown_key_text(key, Settings.__struct_fields__)}")
        table = value if key == "s3" and isinstance(value, dict) else {}
        yield GivenValue(key, {} if table else value, str(path))
        for inner in table:
            yield GivenValue(f"{key}.{inner}", table[inner], str(path))


def _unknown_key_text(key: str, known: Iterable[str]) -> str:
    similar = difflib.get_close_matches(key[:80].lower(), list(known), 1, KEY_SIMILARITY)
    hint = f"did you mean {similar[0]}? " if similar else ""
    return f"unknown key {key[:80]!r}; {hint}known keys: {', '.join(known)}"


# the environment


def variables() -> dict[str, str]:
    """Returns the environment variable of each key that has one."""
    keys = [key for key in Settings.__struct_fields__ if key not in NOT_IN_THE_ENVIRONMENT]
    keys += [f"s3.{key}" for key in S3Options.__struct_fields__]
    return {key: PREFIX + VARIABLE_NAMES.get(key, key).replace(".", "_").upper() for key in keys}


def _read_environment(environ: Mapping[str, str]) -> list[GivenValue]:
    """Reads values from variables. Raises ConfigError, also for a variable that looks like a typo.

    Ignores other variables with this prefix: Kubernetes sets some if a service is called ckptfs.
    """
    known = variables()
    by_variable = {variable: key for key, variable in known.items()}
    found: list[GivenValue] = []
    for variable, text in environ.items():
        if variable in by_variable:
            key = by_variable[variable]
            _check_variable(variable, key, text)
            found.append(GivenValue(key, text, variable))
        elif variable.startswith(PREFIX) and variable not in OTHER_VARIABLES:
            similar = difflib.get_close_matches(variable, list(by_variable), 1, VARIABLE_SIMILARITY)
            if similar:
                raise ConfigError(f"{variable}: unknown setting; did you mean {similar[0]}?")
    return found


def _check_variable(variable: str, key: str, text: str) -> None:
    if key == "domain":
        parse_domains((text,), variable)
    kind = type_of(key)
    if kind in _EXPECTED and isinstance(normalise(key, text), str):
        expected = _EXPECTED[kind]
        raise ConfigError(f"{variable} = {text!r}: {key} must be {expected}{_or_duration(key)}")


# error messages


_TYPES = {"`float`": "a number", "`int`": "a whole number", "`str`": "a string in quotes"}
_TYPES |= {"`bool`": "true or false", "`array`": "a list", "`object`": "a table"}
_EXPECTED: dict[object, str] = {kind: _TYPES[f"`{kind.__name__}`"] for kind in (bool, int, float)}
_CHOICES = {
    "fsync": "'safe', 'local', 'replicated' or 'durable'",
    "on_loss": "'recover' or 'fail'",
    "log_format": "'text' or 'json'",
    "log_level": "'debug', 'info', 'warning' or 'error'",
}


def _explain(error: str) -> str:
    """Translates an error message of msgspec to the terms of a TOML file."""
    text, at, location = error.partition(" - at `$.")
    if not at:
        return error
    key = re.split(r"\W+", location.rstrip("`"))[-1]
    location = re.sub(
        r"rules\[(\d+)\]\.?", lambda found: f"rule {int(found[1]) + 1} ", location.rstrip("`")
    )
    for name, words in _TYPES.items():
        text = text.replace(name, words)
    if missing := re.fullmatch(r"Object missing required field `(\w+)`", text):
        text = f"{missing[1]} is required"
    if unknown := re.fullmatch(r"Object contains unknown field `(.+)`", text):
        text = _unknown_key_text(unknown[1], Rule.__struct_fields__)
    allowed = _CHOICES.get(location.split(" ")[-1])
    if text.startswith("Invalid enum value") and allowed:
        text = f"{text.removeprefix('Invalid enum value ')}: must be {allowed}"
    if text.startswith("Expected") and (meaning := _meaning(key)):
        text = text.replace("Expected a number", f"Expected a number{_or_duration(key)}")
        text = f"{text.replace('Expected', 'expected')} ({meaning})"
    return f"{location.strip()}: {text}"


def _or_duration(key: str) -> str:
    return " of seconds, or a duration such as 1h30m" if is_duration(key) else ""


def _meaning(key: str) -> str:
    """Returns the description of a key in docs/configuration.md, which names the allowed values."""
    for descriptions in DESCRIPTIONS.values():
        if key in descriptions:
            return _plain(descriptions[key])
    for kind in (S3Options, Rule):
        hint = typing.get_type_hints(kind, include_extras=True).get(key)
        for meta in getattr(hint, "__metadata__", ()):
            return _plain(str(meta.description))
    return ""


def _plain(markdown: str) -> str:
    """Returns a text without the marks of code and the targets of links."""
    return re.sub(r"\[([^][]*)\]\([^()]*\)", r"\1", markdown).replace("`", "")


def _without_none(flags: dict[str, Any]) -> dict[str, Any]:
    return {key: value for key, value in flags.items() if value is not None}
