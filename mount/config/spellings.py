"""Converts settings from the spellings that people use to the one that `Settings` accepts.

Invariants:
- The same conversion applies to files, variables, flags and options of mount(8). Converting twice changes nothing.
- A value that is not understood stays as it is, so that `Settings` refuses it and names the allowed ones.
"""

import contextlib
import functools
import os
import re
import types
import typing
from collections.abc import Callable
from typing import Any

from fs.policy.durations import parse_duration_s
from fs.policy.rules import Rule
from fs.storage.options import S3Options
from mount.config.settings import (
    AUTO,
    MIN_PART_BYTES,
    ConfigError,
    Settings,
    parse_domains,
    parse_size,
)

BOOLEANS = dict.fromkeys(("1", "true", "yes", "on"), True)
BOOLEANS |= dict.fromkeys(("0", "false", "no", "off"), False)
_NOTHING = ("off", "no", "false", "none", "null", "disable", "disabled")
_TABLES = {"": Settings, "s3": S3Options, "rules": Rule}
_VERBATIM = ("preemption_command", "rules.group")
_PATHS = ("tls", "s3.ca_bundle", "token_file", "state_dir", "disk")
_ETCD_SCHEMES = {"http": "etcd", "https": "etcds", "etcd": "etcd", "etcds": "etcds"}
_type_hints = functools.cache(typing.get_type_hints)  # a millisecond for each call


@functools.cache
def type_of(key: str) -> object:
    """Returns the type of a key, such as "size", "s3.region" or "rules.keep"; None for an unknown key."""
    table, _, inner = key.rpartition(".")
    if table not in _TABLES or inner not in getattr(_TABLES[table], "__struct_fields__", ()):
        return None
    kind = _type_hints(_TABLES[table])[inner]
    if isinstance(kind, types.UnionType):
        return next(each for each in typing.get_args(kind) if each is not types.NoneType)
    return kind


def is_duration(key: str) -> bool:
    """Returns whether a setting is a number of seconds."""
    return key.endswith("_s") and not key.endswith("_mib_s")


def normalise(key: str, value: Any) -> Any:
    """Returns the value of a setting in its standard spelling and type."""
    if key == "rules" and isinstance(value, list):
        return [_rule(rule) if isinstance(rule, dict) else rule for rule in value]
    if key == "domain" and isinstance(value, dict):
        return {level.strip().lower(): normalise("node", label) for level, label in value.items()}
    if type(value) is int and value.bit_length() <= 64:
        is_size = (
            key in ("size", "disk_size", "part_size", "etcd_quota") and value >= MIN_PART_BYTES
        )
        if is_size or key in ("name", "node", "owner", "mode") or type_of(key) is bool:
            value = str(value)
    if key == "metrics" and isinstance(value, bool):
        value = str(value)
    if not isinstance(value, str) or key in _VERBATIM:
        return value
    text = trimmed(value)
    with contextlib.suppress(ValueError, ConfigError):
        return _CONVERSIONS[key](text) if key in _CONVERSIONS else _typed(key, text)
    return text


def trimmed(text: str) -> str:
    """Removes the invisible characters around a value."""
    return text.strip().strip("\ufeff\u200b").strip()


def directory_url(path: str) -> str:
    """Returns the URL of an absolute path. If the name ends in a space, a slash keeps that from being trimmed."""
    return f"file://{path}{'/' * (trimmed(path) != path)}"


def from_working_directory(key: str, value: Any) -> Any:
    """Makes the relative path in a flag or a variable absolute. A store must not look like BUCKET/PREFIX."""
    if not isinstance(value, str) or not value or value.startswith(("/", "~")) or "://" in value:
        return value
    if key == "durable" and (value.startswith(("./", "../")) or os.path.isdir(value)):
        return directory_url(os.path.abspath(value))
    return os.path.abspath(value) if key in _PATHS else value


def _rule(rule: dict[str, Any]) -> dict[str, Any]:
    return {key: normalise(f"rules.{key}", value) for key, value in rule.items()}


def _typed(key: str, text: str) -> object:
    kind = type_of(key)
    if kind is bool:
        return BOOLEANS.get(text.lower(), text)
    if kind is int:
        return int(text)
    if kind is float:
        return parse_duration_s(text) if is_duration(key) and text[-1:].isalpha() else float(text)
    return text.lower() if typing.get_origin(kind) is typing.Literal else text


def _lower_scheme(url: str) -> str:
    return re.sub(r"^\w+:/", lambda match: match[0].lower(), url)


def _store_url(text: str) -> str:
    url = re.sub(r"^s3[an]://", "s3://", _lower_scheme(text))
    if url.startswith("file:///"):
        return url
    path = os.path.expanduser(re.sub(r"^file:(//localhost(?=/)|//)?", "", url))
    if not path.startswith("/"):
        return url
    return directory_url("/" + os.path.normpath(path).lstrip("/"))


def _cluster_url(text: str) -> str:
    """Also reads endpoints as etcdctl takes them. Endpoints with and without TLS cannot be mixed."""
    if text.lower() == AUTO:
        return AUTO
    endpoints = [endpoint.strip().rpartition("://") for endpoint in text.strip(",").split(",")]
    schemes = {_ETCD_SCHEMES.get(scheme.lower()) for scheme, _, _ in endpoints if scheme}
    if len(schemes) != 1 or None in schemes:
        return text
    return f"{schemes.pop()}://" + ",".join(rest.rstrip("/") for _, _, rest in endpoints)


def _metrics_address(text: str) -> str:
    address = re.sub(r"(?i)^http://(?=\w|\[)|(?<=\w)/(metrics/?)?$", "", text)
    if address.lower() in ("on", "yes", "true", "enable", "enabled"):
        return Settings().metrics
    return "" if address.lower() in _NOTHING else address


_CONVERSIONS: dict[str, Callable[[str], object]] = {
    "durable": _store_url,
    "cluster": _cluster_url,
    "domain": lambda text: parse_domains((text,)) or {},
    "mode": lambda text: re.sub(r"^0o|^0(?=\d{4})", "", text),
    **dict.fromkeys(_PATHS, os.path.expanduser),
    "metrics": _metrics_address,
    "log_level": lambda text: re.sub("^warn$", "warning", text.lower()),
    "rules.path": lambda text: re.sub(r"^~(?=/)", lambda _: os.path.expanduser("~"), text),
    "s3.endpoint_url": _lower_scheme,
    "s3.addressing_style": str.lower,
    "s3.request_checksum_calculation": str.lower,
    "s3.response_checksum_validation": str.lower,
    "s3.storage_class": str.upper,
    "s3.sse": lambda text: text.lower() if ":" in text else text.upper(),
    "s3.max_copy_bytes": lambda text: parse_size(text, 0, least_bytes=0),
}
