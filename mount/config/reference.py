"""Generates docs/configuration.md from the settings."""

import json
import typing
from collections.abc import Iterator
from typing import Any

import msgspec

from fs.policy.rules import Rule
from fs.storage.options import S3Options
from mount.config.loader import variables
from mount.config.settings import DESCRIPTIONS, RELOADABLE, Settings

_HEAD = """# Configuration

`ckptfs config reference` generates this page. A job under `ckptfs run --over` needs no settings.

Flags override environment variables, and these override the TOML file of `--config` or `CKPTFS_CONFIG`
([example](../examples/deploy/systemd/ckpt.toml)).

<!-- before: echo 'size = "50%"' > /etc/ckptfs/ckptfs.toml -->
<!-- before: ckptfs mount /ckpt --config /etc/ckptfs/ckptfs.toml -->

    ckptfs config check /etc/ckptfs/ckptfs.toml              # exit status 0: valid; 2: the error names the key
    ckptfs config show /ckpt                                 # settings in use, and where each was set
    ckptfs config reload /ckpt                               # apply a changed file without unmounting

A reload can change only the keys marked *reload*. If another one has changed, it fails and changes nothing.

`CKPTFS_RUN_DIR` is the directory for the internal files of mounts (default `/dev/shm/ckptfs-UID`; for root
`/run/ckptfs`). `CKPTFS_UNSAVED_DIR` is the directory on a disk to which a stop writes the files that have no
other copy (default `~/.local/state/ckptfs/HOST/.unsaved`; for root `/var/lib/ckptfs/.unsaved`).
`CKPTFS_DEBUG=1` shows tracebacks.

## Writing values

Files, variables, flags and fstab options accept the same spellings. `$USER` and other placeholders are not expanded.

| kind | examples | note |
| --- | --- | --- |
| size | `64GiB`, `64Gi`, `64 GB`, `50%` | all units are powers of 1024 |
| duration | `90s`, `1h30m`, `30 days`, `2w` | also for keys in seconds; `6M` means minutes, with a warning |
| store | `s3://b/run/`, `S3://b`, `/data/ckpt`, `~/ckpt`, `file:///data/ckpt` | `./ckpt` only in a flag or variable |
| etcd | `etcds://a:2379,b:2379/prod`, `https://a:2379,https://b:2379/prod` | `http://` is `etcd://` |
| mode | `1777`, `"1777"`, `0755`, `0o755` | always octal |
| switch | `true`, `"yes"`, `"on"`, `1` | `metrics` also takes `"on"` and `"off"` |

A file is UTF-8, or UTF-16 with a byte order mark, with any line ends. Its limits are 1 MiB, 120 KiB of values and
1000 rules.

## Options of mount(8) and fstab

| option | effect |
| --- | --- |
| `size=64Gi`, `config=FILE`, `s3_region=R`, ... | that of the flag of `ckptfs mount` with this name |
| `cluster=etcds://a:2379,b:2379/prod`, `domain=rack=r1,zone=a` | these lists may contain commas; quote other values |
| `ro`, `noexec` | `read_only`, `noexec` |
| `uid=`, `gid=`, `mode=` | owner and mode of the root directory, as in tmpfs |
| the source (first field) | `ckptfs`, or the store: `s3://BUCKET/PREFIX` or an absolute path |
| `mount -f` | checks the settings, and mounts nothing |
| `defaults`, `nofail`, `noauto`, `_netdev`, `x-*`, `nosuid`, `nodev`, `noatime`, `allow_other` | accepted |
| `suid`, `dev`, `atime`, `relatime` | not applied, with a message |
| all others | the mount fails and names the option; `mount -s` only names it |
"""

_S3_HEAD = """
## Table `[s3]`

Missing values and all credentials come from the standard AWS chain.
"""

_RULES_HEAD = """
## Tables `[[rules]]`

For each file, the first rule whose `path` matches applies. `ckptfs policy PATH` names it. See
[an example](reference.md#rules).
"""

_CLUSTER_RULES = """
`retain = "every 10th"` counts the saves of a series, whatever their step numbers. Each tenth one is uploaded, even if
`persist` would skip it or the job deletes it first; until then it stays in RAM. The other values keep and count only
checkpoints that have reached the store.

## Rules in a cluster

A cluster keeps one set of rules in etcd, relative to the mount. A node that brings other rules applies those of the
cluster, and warns.

- The first node sets the rules. To change them, edit the file on one node, and run `ckptfs config reload --rules`.
- Mounting all nodes again with new rules also changes them, once no live node has the old ones. This cannot remove
  all rules, or bring back those that a reload has replaced.
- While etcd is unreachable, each node applies the last rules that it saw, and they cannot be changed.

A reload takes at most 48 KiB of rules. A changed `replicas` reaches existing files in about 30 seconds.
"""


def reference() -> str:
    """Returns the text of docs/configuration.md."""
    return (
        _HEAD
        + "".join(_sections())
        + _S3_HEAD
        + _table_of(S3Options)
        + _RULES_HEAD
        + _table_of(Rule)
        + _CLUSTER_RULES
    )


def _sections() -> Iterator[str]:
    fields = {field.name: field for field in msgspec.structs.fields(Settings)}
    known = variables()
    for section, descriptions in DESCRIPTIONS.items():
        yield f"\n## {section}\n\n| key | default | variable | reload | meaning |\n"
        yield "| --- | --- | --- | --- | --- |\n"
        for key, meaning in descriptions.items():
            variable = f"`{known[key]}`" if key in known else ""
            reload = "yes" if key in RELOADABLE else ""
            yield f"| `{key}` | {_default(fields[key])} | {variable} | {reload} | {meaning} |\n"


def _table_of(kind: type[msgspec.Struct]) -> str:
    hints = typing.get_type_hints(kind, include_extras=True)
    lines = ["\n| key | default | meaning |\n| --- | --- | --- |\n"]
    for field in msgspec.structs.fields(kind):
        meaning = hints[field.name].__metadata__[0].description
        lines.append(f"| `{field.name}` | {_default(field)} | {meaning} |\n")
    return "".join(lines)


def _default(field: Any) -> str:
    if field.required:
        return "required"
    value = field.default_factory() if field.default is msgspec.NODEFAULT else field.default
    if value is None or value in ("", [], {}):
        return ""
    return f"`{json.dumps(value)}`"
