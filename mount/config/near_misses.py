"""Finds valid settings that probably do not mean what their author expects. Pure.

Invariant: the value stays as it is. A store with such a name may already hold checkpoints.
"""

import re
from collections.abc import Iterator

from fs.policy.durations import duration_warning
from mount.config.spellings import NOTHING, VERBATIM, is_duration

# as shells, Kubernetes, templates, manuals and Slurm write them
_PLACEHOLDER = re.compile(
    r"\$(?:[A-Za-z_]\w*|\{[^{}]+\}|\([^()]+\))|`[^`]+`|\{\{[^{}]+\}\}|<[\w-]+>|%[AajJNux](?![^\W_])"
)
_STORE_PLACEHOLDER = re.compile(r"\{\w*\}|(?<=/)~(?![^/])|\*")
_QUERY = re.compile(r"\?[\w.-]*=?|[#&;][\w.-]+=")  # without the value, which may be a secret
_HOST = re.compile(
    r"localhost|\d+(?:\.\d+){3}|(?:.*\.)?(?:s3|minio|rgw)(?:-[\w-]+)?\..+"
    r"|.+\.(?:com|net|org|io|edu|gov|cloud|cn|local|lan|internal|svc)",
    re.IGNORECASE,
)
_NAMES = ("disk", "tls", "state_dir", "token_file", "listen", "join", "preemption_command")


def near_misses(key: str, value: object) -> Iterator[str]:
    """Yields the warnings about a value as it was typed, each with its remedy."""
    if not isinstance(value, str):
        return
    text = value.strip()
    if is_duration(key) and (warning := duration_warning(value)):
        yield warning
    is_command = (key, text) == ("preemption_command", "false")
    if key in _NAMES and text.lower() in NOTHING and not is_command:
        yield f"{text!r} is taken as a name: to switch the setting off, leave it out"
    placeholder = None if key in VERBATIM else _PLACEHOLDER.search(text)
    if key == "durable":
        placeholder = placeholder or _STORE_PLACEHOLDER.search(text.removeprefix("file://"))
        yield from _of_store(text)
    if placeholder:
        yield f"{placeholder[0]!r} is not expanded, and is part of the name: write its value"


def _of_store(url: str) -> Iterator[str]:
    if query := _QUERY.search(url):
        yield (
            f"{query[0]!r} is part of the path, and sets no option: remove it, and use the table [s3], "
            "--s3-region or --s3-endpoint"
        )
    bucket = re.match(r"(?i)s3[an]?://([^/]+)", url)
    if bucket and _HOST.fullmatch(bucket[1]):
        yield (
            f"{bucket[1]!r} is taken as the name of the bucket: if it is a host, write s3://BUCKET/PREFIX, "
            "and name the host with --s3-endpoint"
        )
