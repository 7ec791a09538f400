"""The names under which earlier releases reported values. Scripts and dashboards may still use them."""

from collections.abc import Callable, Iterator, Mapping
from typing import Any, NamedTuple


class Alias(NamedTuple):
    """An *old* name for the value of *new*, or for the result of *convert* with that value.

    *place*: "metrics", "bench rows", or a command followed by the keys that lead to an object in its JSON.
    *new*: a name in that place; with "--" in front, a parameter of the command.
    """

    place: str
    old: str
    new: str
    convert: Callable[[Any], Any] = lambda value: value


def _count(outcome: str) -> Alias:
    return Alias("scrub", outcome, "outcomes", lambda outcomes: outcomes.get(outcome, 0))


_CLUSTERS = ("nodes", "status cluster")
_SCRUBS = [f"{place} scrub" for place in (*_CLUSTERS, "status durable")]
METRICS, ROWS = "metrics", "bench rows"
ALIASES = (
    Alias(METRICS, "ckptfs_tier_writer", "ckptfs_publishing_node"),
    Alias("evict", "files", "results"),
    Alias("verify", "from", "--source"),
    *map(_count, ("ok", "repaired", "damaged", "skipped", "changed")),
    *(Alias(place, "etcd_told_bytes", "etcd_watched_bytes") for place in _CLUSTERS),
    *(Alias(place, "is_writer", "is_publishing_node") for place in _CLUSTERS),
    *(Alias(place, "under_way", "began_ns", bool) for place in _SCRUBS),
    Alias("status durable", "away", "outage"),
    Alias("status durable", "committed_bytes", "written_bytes"),
    Alias("status durable", "committed_rows", "written_objects"),
    Alias("status durable", "pending_rows", "pending_objects"),
    Alias("status durable", "trouble", "troubles", lambda troubles: next(iter(troubles), None)),
    Alias("status durable", "writer", "publishing_node"),
    Alias(ROWS, "read, not resident", "read, not cached"),
    Alias(ROWS, "hashing alone / close to durable", "hashing / close to durable"),
    Alias(ROWS, "worker's peak while uploading", "worker's peak memory, uploading"),
    Alias(ROWS, "worker's peak while fetching", "worker's peak memory, downloading"),
    Alias(ROWS, "mount, delay by un-durable files", "mount, delay by files to upload"),
    Alias(ROWS, "etcd requests a saved file", "etcd requests per saved file"),
    Alias(ROWS, "bytes to etcd a saved file", "bytes sent to etcd per saved file"),
    Alias(ROWS, "of them transactions", "etcd transactions per saved file"),
    Alias(
        ROWS,
        "bytes told to each other node a saved file",
        "bytes from etcd to each other node per saved file",
    ),
    Alias(ROWS, "memory a file", "memory per file"),
)


def renamed(place: str) -> dict[str, str]:
    """Returns the old names in a place by their new names."""
    return {alias.new: alias.old for alias in ALIASES if alias.place == place}


def add_old_keys(command: str, parameters: Mapping[str, Any], output: object) -> None:
    """Adds the keys of earlier releases to the JSON *output* of a command."""
    options = {f"--{name}": value for name, value in parameters.items() if value is not None}
    if not isinstance(output, dict) or "exit_status" in output:
        return
    for alias in ALIASES:
        name, *path = alias.place.split()
        # `status` without a mountpoint lists all mounts
        for values in _objects(output.get("mounts", output), path) if name == command else ():
            if alias.new in (sources := options | values):
                values.setdefault(alias.old, alias.convert(sources[alias.new]))


def _objects(value: object, path: list[str]) -> Iterator[dict[str, Any]]:
    if isinstance(value, list):
        for item in value:
            yield from _objects(item, path)
    elif isinstance(value, dict):
        yield from _objects(value.get(path[0]), path[1:]) if path else [value]
