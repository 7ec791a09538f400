"""`ckptfs config`, `policy`.

Invariant: `policy --config` needs no mount, so rules can be tried before they are used. Without --config the mount
itself answers, from the rules that are in use.
"""

import json
import os
from pathlib import Path
from typing import Any

import click
import msgspec

from fs.checkpoints.names import recognise
from fs.errors import CkptfsError
from fs.policy.explain import Explanation, explain
from fs.policy.rules import Policy, Rule
from fs.storage.object_metadata import key_part
from mount import lifecycle
from mount.config import active
from mount.config.loader import load_with_overrides, variables
from mount.config.reference import reference
from mount.config.settings import ConfigError, path_below
from mount.console.output import (
    CommandGroup,
    json_option,
    mountpoint_or_only,
    paths_argument,
    print_json,
    print_table,
    say,
    say_warnings,
    worker_timeout_option,
)
from mount.protocol import wire
from mount.protocol.calls import ask_about, ask_worker
from mount.protocol.requests import PolicyRequest, RulesRequest
from mount.system import run_dir


@click.group(cls=CommandGroup, short_help="Check, show and reload settings.")
def config() -> None:
    """Check a configuration file, show the settings of a mount, and reload them.

    Settings come from, in increasing priority: defaults, a TOML file (--config or CKPTFS_CONFIG), environment variables
    (CKPTFS_SIZE, CKPTFS_S3_REGION, ...), flags of `ckptfs mount`.

    Example: ckptfs config check /etc/ckptfs/ckptfs.toml
    """


@config.command()
@click.argument("file", type=click.Path(path_type=Path))
@json_option
def check(file: Path, as_json: bool) -> None:
    """Check a configuration file and list the settings in it.

    Missing settings are listed, but are not errors: flags or the environment can set them, for example the node's name
    if many nodes share the file. Exit status 2: the file has an error.

    Example: ckptfs config check ckptfs.toml
    """
    loaded = load_with_overrides(file, [])
    loaded.check_consistent()
    say_warnings(loaded.warnings)
    missing = dict(loaded.settings.missing())
    given = {
        key: getattr(loaded.settings, key) for key in loaded.origins if not key.startswith("s3.")
    }
    deepest = loaded.settings.deepest_mountpoint()
    if as_json:
        report = {"file": str(file), "sets": active.to_json_types(given), "missing": missing}
        print_json(report | {"deepest_mountpoint": deepest, "warnings": loaded.warnings})
        return
    say(f"{file}: valid; it sets {', '.join(given) or 'nothing'}")
    if deepest:
        say(f"it has rules with absolute paths: mount at {deepest} or above")
    for why in missing.values():
        say(f"still to be set by a flag or an environment variable: {why}")


@config.command(short_help="Show the settings of a mount.")
@mountpoint_or_only
@json_option
def show(mountpoint: str, as_json: bool) -> None:
    """Show the settings of a mount, where each comes from, and whether a reload can change it.

    Example: ckptfs config show /ckpt
    """
    run = run_dir.find(mountpoint).require_own()
    in_use = active.read(run)
    values = active.list_values(in_use, run.name)
    if in_use.settings.cluster and (shared := _other_cluster_rules(run)):
        values = [shared if value.key == "rules" else value for value in values]
    if as_json:
        print_json({"file": in_use.path, "settings": [each._asdict() for each in values]})
        return
    rows = []
    for each in values:
        lines = _value_lines(each.value)
        rows.append((each.key, lines[0], each.origin, "reload" if each.can_reload else "remount"))
        rows += [("", line, "", "") for line in lines[1:]]
    print_table(("key", "value", "from", "change"), rows)
    if in_use.path:
        name = run.mountpoint() or run.name
        say(f"to apply changes of {in_use.path}: ckptfs config reload {name}")


def _other_cluster_rules(run: run_dir.RunDir) -> active.EffectiveValue | None:
    """Returns the rules of the cluster, if the worker applies them instead of the mount's own."""
    try:
        shared = ask_worker(run, RulesRequest())
    except CkptfsError:
        return None  # unmounted
    origin = f"the cluster (node {shared.node})"
    return None if shared.are_own else active.EffectiveValue("rules", shared.rules, origin, True)


def _value_lines(value: Any) -> list[str]:
    if isinstance(value, list):
        return [_rule_text(each) for each in value] or ["none"]
    return [value if isinstance(value, str) and value else json.dumps(value)]


def _rule_text(rule: dict[str, Any]) -> str:
    defaults = msgspec.to_builtins(Rule(rule["path"]))
    shown = {key: value for key, value in rule.items() if key == "path" or value != defaults[key]}
    return ", ".join(f"{key} = {json.dumps(value)}" for key, value in shown.items())


@config.command(short_help="Apply changes of the configuration file.")
@mountpoint_or_only
@worker_timeout_option
@click.option(
    "--rules",
    "with_rules",
    is_flag=True,
    help="In a cluster: make all nodes apply the rules of this file, even if it has none.",
)
@json_option
def reload(mountpoint: str, timeout_s: float, with_rules: bool, as_json: bool) -> None:
    """Read the configuration file of a mount again and apply the changes.

    A new worker process takes over; applications see no errors. Settings that `ckptfs config show` marks with "remount"
    cannot be changed this way: if one of them has changed, nothing is applied (exit status 2).

    In a cluster, the rules of the file then apply on all nodes; other settings change on this node only. The cluster
    keeps its rules if you have changed only other settings, or if the file had no rules and still has none.

    Example: ckptfs config reload /ckpt
    """
    run = run_dir.find_live(mountpoint).require_own()
    loaded, changed = active.load_changed(run)
    say_warnings(loaded.warnings)
    rules = loaded.settings.at(run.mountpoint()).rules
    with_rules = with_rules or "rules" in changed or (bool(rules) and not changed)
    is_shared = with_rules and bool(loaded.settings.cluster) and _share_rules(run, rules)
    changed = lifecycle.reload(mountpoint, timeout_s=timeout_s)
    if is_shared and "rules" not in changed:
        changed.append("rules")
    if as_json:
        print_json({"mountpoint": mountpoint, "changed": changed})
        return
    say(f"changed: {', '.join(changed)}" if changed else "no setting has changed")
    if is_shared:
        say("the rules apply to the whole cluster", err=True)


def _share_rules(run: run_dir.RunDir, rules: list[Rule]) -> bool:
    """Replaces the rules of the cluster. Returns whether it had other ones. Raises CkptfsError."""
    request = RulesRequest([rule.given() for rule in rules])
    if len(wire.encode_request(request)) >= wire.LINE_BYTES:
        limit_kib = wire.LINE_BYTES * 3 // 4 >> 10  # base64
        raise ConfigError(
            f"rules: a cluster can reload at most {limit_kib} KiB of them: use wildcards"
        )
    try:
        answer = ask_worker(run, request)
    except CkptfsError as error:
        raise CkptfsError(
            f"{run.mountpoint()}: cannot change the rules of the cluster: {error}; reload again later"
        ) from error
    return answer.changed


@config.command("reference", short_help="Print the documentation of all settings.")
@json_option
def reference_command(as_json: bool) -> None:
    """Print the documentation of all settings, in Markdown (docs/configuration.md).

    Example: ckptfs config reference | less
    """
    if as_json:
        print_json({"variables": variables(), "reload": active.reloadable()})
        return
    click.echo(reference(), nl=False)


@click.command(short_help="Explain which rule applies to a path.")
@paths_argument
@click.option(
    "--config",
    "config_path",
    type=click.Path(path_type=Path),
    help="Use the rules of this file instead of a mount's; PATHS need not exist.",
)
@click.option(
    "--mountpoint",
    help="With --config: the future mountpoint; needed for absolute paths in the file or in PATHS.",
)
@json_option
def policy(
    paths: tuple[str, ...], config_path: Path | None, mountpoint: str | None, as_json: bool
) -> None:
    """Explain which rule applies to each of PATHS, and when it is uploaded and evicted.

    Example: ckptfs policy --config /etc/ckptfs.toml runs/a/step_100/model.pt
    """
    if config_path is not None:
        loaded = load_with_overrides(config_path, [])
        say_warnings(loaded.warnings)
        settings = loaded.settings
        if mountpoint is not None:
            mountpoint = os.path.realpath(mountpoint)
            settings = settings.at(mountpoint)
        elif settings.deepest_mountpoint():
            raise click.UsageError(
                f"{config_path} has rules with absolute paths: pass --mountpoint"
            )
        rules = Policy(settings.rules)
        found = [
            _explain_by_name(rules, _object_key(_path_in_mount(mountpoint, path))) for path in paths
        ]
    else:
        found = [_explain_by_mount(path) for path in paths]
    if as_json:
        both = zip(paths, found, strict=True)
        rows = [{"path": path} | msgspec.to_builtins(each) for path, each in both]
        print_json({"paths": rows})
        return
    for path, each in zip(paths, found, strict=True):
        _print_explanation(path, each)


def _explain_by_name(rules: Policy, key: str) -> Explanation:
    rule = rules.rule_for(key)
    return explain(key, rule, recognise(key, rule.pattern))


def _path_in_mount(mountpoint: str | None, path: str) -> str:
    if not path.startswith("/"):
        return path
    if mountpoint is None:
        raise click.UsageError(f"{path}: pass --mountpoint, or a path relative to the mount")
    inside = path_below(mountpoint, path)
    if inside is None:
        raise click.UsageError(f"{path}: not below the mountpoint {mountpoint}")
    return inside


def _object_key(path: str) -> str:
    parts = (part for part in os.fsencode(path).split(b"/") if part not in (b"", b"."))
    return "/".join(key_part(part) for part in parts)


def _explain_by_mount(path: str) -> Explanation:
    """Asks the mount that *path* is in."""
    return ask_about(path, PolicyRequest()).explanation


def _print_explanation(path: str, found: Explanation) -> None:
    lines = [("rule", found.label if found.rule else f"{found.label}: {found.settings}")]
    if found.rule:
        lines.append(("settings", found.settings))
    if found.checkpoint:
        lines.append(("checkpoint", f"{found.checkpoint} (series {found.series})"))
    lines += [("" if number else "outlook", line) for number, line in enumerate(found.will)]
    if found.override:
        lines.append(("override", f"user.ckptfs.persist = {found.override}"))
    if found.state:
        lines.append(("now", f"{found.state}: {found.now}" if found.now else found.state))
    say(path)
    for name, text in lines:
        say(f"  {name:10}  {text}")
