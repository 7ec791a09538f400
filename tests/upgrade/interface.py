"""Lists everything that scripts may rely on, by using an installation from outside."""

import contextlib
import json
import os
import re
import urllib.request
from collections.abc import Iterator

from tests.support.waiting import DEADLINE_S, wait_until
from tests.upgrade.files import write
from tests.upgrade.site import ReleaseMount, Site

FILE = "run/step_1/a"
XATTRS = ("state", "digest", "generation")
# commands with their options, and paths
EVERYWHERE = [
    *((command, "") for command in ("status", "unsaved")),
    *(("ls", "run"), ("ls", "run/step_1"), ("ls", "missing")),
    *(("latest", "run"), ("latest", "scratch")),
    ("wait --timeout 0.1s", "run/open"),
    ("umount --no-drain --timeout 0.1s", ""),
]
ALONE = [
    *((command, "") for command in ("config show", "config reload", "nodes", "status --bogus")),
    *((command, FILE) for command in ("policy", "wait", "persist", "scrub --all", "verify --all")),
    *((command, FILE) for command in ("verify --all --from durable", "evict", "prefetch")),
    *(("evict", "scratch/s"), ("wait", "scratch/s"), ("restart", "")),
]
IN_CLUSTER = [("nodes", ""), ("whatif --lose cluster", "")]
# JSON keys of the last release that were removed on purpose, by command. Its user docs, dashboards and alerts show
# none of them. Each was an earlier name for the value in the comment.
DROPPED_KEYS = {
    "evict": [".files"],  # results
    "verify": [".from"],  # the option --from
    "scrub": [".ok", ".repaired", ".damaged", ".skipped", ".changed"],  # the counts in outcomes
    "nodes": [
        ".etcd_told_bytes",  # etcd_watched_bytes
        ".is_writer",  # is_publishing_node
        ".scrub.under_way",  # whether began_ns is set
    ],
    "status": [
        ".cluster.etcd_told_bytes",  # etcd_watched_bytes
        ".cluster.is_writer",  # is_publishing_node
        ".cluster.scrub.under_way",  # whether began_ns is set
        ".durable.away",  # outage
        ".durable.committed_bytes",  # written_bytes
        ".durable.committed_rows",  # written_objects
        ".durable.pending_rows",  # pending_objects
        ".durable.scrub.under_way",  # whether began_ns is set
        ".durable.trouble",  # the first of troubles
        ".durable.writer",  # publishing_node
    ],
}
# `ckptfs bench` keeps only these flags. The changelog has the step for the others.
BENCH_FLAGS = "--size-mib", "--rounds", "--seed", "--json", "--help", "-h"


def is_dropped(line: str) -> bool:
    """Returns whether a line of `list_interface` names a removed flag, one of DROPPED_KEYS, or a key in its items."""
    if line.startswith("flag bench "):
        return line.split()[-1] not in BENCH_FLAGS
    match = re.fullmatch(r"\w+: (\w+) .* prints (\S+)", line)
    return match is not None and match[2].partition("[]")[0] in DROPPED_KEYS.get(match[1], [])


def list_interface(site: Site) -> set[str]:
    """Returns one line for each command, flag, setting, exit status, JSON key, attribute and metric."""
    site.settings = '[[rules]]\npath = "scratch"\npersist = "never"\n'
    alone, node = site.mount("alone", "s3"), site.mount("cluster", "cluster", "directory")
    lines = {*_commands(alone), *_settings(alone)}
    lines |= {f"alone: {line}" for line in _use(alone, ALONE)}
    lines |= {f"cluster: {line}" for line in _use(node, IN_CLUSTER)}
    for key in (FILE, "run/step_1/link"):
        metadata = site.rgw.owner.head_object(Bucket=site.name, Key=f"ckpt/{key}")["Metadata"]
        lines |= {f"object metadata {name}" for name in metadata}
    return lines


def _commands(mount: ReleaseMount, *words: str) -> Iterator[str]:
    text = mount.cli(*words, "--help").stdout
    for section in re.findall(r"^\S.*:\n((?:  .*\n)+)", text, re.MULTILINE):
        for term in re.findall(r"^  (\S.*?)(?:  |$)", section, re.MULTILINE):
            if term.startswith("-"):
                flags = re.findall(r"(?<![\w-])--?[a-z][\w-]*", term)
                yield from (" ".join(("flag", *words, flag)) for flag in flags)
            elif "COMMAND" in text.partition("\n")[0] and re.fullmatch("[a-z-]+", term):
                yield " ".join(("command", *words, term))
                yield from _commands(mount, *words, term)


def _settings(mount: ReleaseMount) -> Iterator[str]:
    for section in mount.cli("config", "reference").stdout.split("\n#"):
        table = "".join(re.findall(r"\[(s3|rules)\]", section.partition("\n")[0]))
        for key in re.findall(r"^\| `(\w+)` \|", section, re.MULTILINE):
            yield f"setting {table}{'.' * bool(table)}{key}"
    text = mount.cli("config", "reference", "--json").stdout
    yield from (f"variable {name}" for name in re.findall(r"CKPTFS_\w+", text))


def _use(mount: ReleaseMount, commands: list[tuple[str, str]]) -> Iterator[str]:
    write(mount.path / FILE, 100_000)
    write(mount.path / "scratch/s", 10)
    (mount.path / "run/step_1/link").symlink_to("a")
    mount.run("wait", path="run")
    wait_until(lambda: mount.run("latest", path="run", check=False).returncode == 0, "latest", 0.3)
    for name in XATTRS:
        with contextlib.suppress(OSError):
            value = os.getxattr(mount.path / FILE, f"user.ckptfs.{name}").decode()
            yield f"attribute {name}" + (f" = {value}" if name in ("state", "digest") else "")
    opener = urllib.request.build_opener(urllib.request.ProxyHandler({}))
    with opener.open(mount.status()["metrics"], timeout=DEADLINE_S) as answer:
        yield from _metrics(answer.read().decode())
    with open(mount.path / "run/open", "wb", buffering=0) as busy:
        busy.write(b"x")
        for command, path in EVERYWHERE + commands:
            yield from _answer(mount, command, path)
    for value in ("now", "never", "always"):
        with contextlib.suppress(OSError):
            os.setxattr(mount.path / FILE, "user.ckptfs.persist", value.encode())
            yield f"attribute persist accepts {value}"
    yield from _answer(mount, "umount --force --discard", "")
    yield from _answer(mount, "restart", "unmounted")


def _metrics(text: str) -> Iterator[str]:
    yield from (f"metric {kind}" for kind in re.findall(r"^# TYPE (ckptfs.*)", text, re.MULTILINE))
    for name, labels in re.findall(r"^(ckptfs\w+)\{(.*)\}", text, re.MULTILINE):
        yield from (f"metric {name} label {label}" for label in re.findall(r'(\w+)="', labels))


def _answer(mount: ReleaseMount, command: str, path: str) -> Iterator[str]:
    done = mount.run(command, "--json", path=path, check=False)
    call = f"{command} /{path}"
    yield f"{call} exits {done.returncode}"
    yield from (f"{call} prints {key}" for key in _keys(json.loads(done.stdout or "null")))


def _keys(value: object, above: str = "") -> Iterator[str]:
    if isinstance(value, list):
        for item in value:
            yield from _keys(item, f"{above}[]")
    elif isinstance(value, dict):
        for key, item in value.items():
            yield f"{above}.{key}"
            yield from _keys(item, f"{above}.{key}")
