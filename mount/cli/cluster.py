"""`ckptfs nodes`, `certs`, `whatif`, `drain`, `token`, `recover-quorum`.

Invariants: private keys are readable by their owner only, from the first byte on. A node's certificate names that node
and nothing else. Existing files are never overwritten.
"""

import contextlib
import os
import shlex
import shutil
import tempfile
import time
from pathlib import Path

import click

from fs import presence
from fs.errors import CkptfsError
from mount import lifecycle
from mount.cli.status import NODE_COLUMNS, agent_report, cluster_lines, node_rows
from mount.cli.unsaved import save_to_disk, unsaved_line, unsaved_row
from mount.cli.whatif import answer_whatif
from mount.config.settings import check_node
from mount.console.output import (
    Duration,
    age_text,
    count_text,
    json_option,
    mountpoint_argument,
    mountpoint_or_only,
    or_only_mount,
    print_json,
    print_table,
    say,
    say_error,
    say_some,
    say_warnings,
    say_wrapped,
    timeout_option,
)
from mount.console.progress import ProgressBar
from mount.forming.state.state_dir import CA_KEY, StateDir, write_private
from mount.forming.state.tokens import DEFAULT_TTL_S
from mount.protocol.calls import ask_worker
from mount.protocol.requests import (
    CheckpointsRequest,
    DrainRequest,
    NodesRequest,
    StatusRequest,
)
from mount.system import run_dir
from mount.system.exit_status import EXIT_NOT_DURABLE
from replicator.cluster.transport.tls import CA, CERTIFICATE, KEY

RECONNECT_S, POLL_S = 60.0, 0.2

UMOUNT_TIMEOUT_S = 10.0


def make_authority(directory: Path, days: int) -> bool:
    """Creates a certificate authority in *directory* unless it exists; returns whether it was created."""
    from mount.forming.state.certificates import Authority  # slow to import

    directory.mkdir(mode=0o700, parents=True, exist_ok=True)
    if presence.exists(directory / CA):
        if not presence.exists(directory / CA_KEY):
            raise CkptfsError(
                f"{directory / CA_KEY}: missing, and needed to sign certificates; restore it, or use a new directory"
            )
        return False
    authority = Authority.create(days)
    write_private(directory / CA_KEY, authority.key)
    write_private(directory / CA, authority.certificate)
    (directory / CA).chmod(0o644)
    return True


def make_node(directory: Path, node: str, days: int) -> Path:
    """Creates and returns a node's directory for `--tls`, below the authority's. Raises CkptfsError if it exists."""
    from mount.forming.state import certificates  # slow to import

    check_node(node, {})
    target = directory / node
    if presence.exists(target):
        raise CkptfsError(f"{target}: exists; remove it to make new certificates for {node}")
    texts = ((directory / name).read_text(errors="replace") for name in (CA, CA_KEY))
    key = certificates.new_key()
    try:
        request = certificates.signing_request(key)
        certificate = certificates.Authority(*texts).issue(request, [node], days)
    except certificates.InvalidPem as error:
        raise CkptfsError(f"{directory}: cannot sign with {CA} and {CA_KEY}: {error}") from None
    with tempfile.TemporaryDirectory(
        prefix=f".{node}-", dir=directory, ignore_cleanup_errors=True
    ) as temporary:
        work = Path(temporary)
        write_private(work / KEY, key)
        write_private(work / CERTIFICATE, certificate)
        shutil.copyfile(directory / CA, work / CA)
        os.rename(work, target)
    return target


@click.command(short_help="List the members of the cluster.")
@mountpoint_or_only
@json_option
def nodes(mountpoint: str, as_json: bool) -> None:
    """List the members of MOUNTPOINT's cluster, as this node sees them. A dead node is shown for a day.

    Example: ckptfs nodes /ckpt
    """
    run = run_dir.find_containing(mountpoint).require_live(mountpoint)
    status = ask_worker(run, NodesRequest()).status
    if as_json:
        print_json(status)
        return
    rows, blanks = list(node_rows(status["nodes"])), [""] * (len(NODE_COLUMNS) - 3)
    for name, node in (status.get("dead") or {}).items():
        rows.append([name, node["address"], *blanks, f"dead for {age_text(node['since_ns'])}"])
    print_table(NODE_COLUMNS, rows, heading="node")
    for text, colour in cluster_lines(status):
        say_wrapped(text, colour)
    for warning in status["warnings"]:
        say_wrapped(f"warning: {warning}", "yellow")


@click.command(short_help="Create certificates for the nodes of a cluster.")
@click.argument("directory", type=click.Path(path_type=Path))
@click.option("--node", "names", multiple=True, required=True, help="Name of a node (repeatable).")
@click.option(
    "--days",
    type=click.IntRange(1, 36500),
    default=3650,
    show_default=True,
    help="How long the certificates are valid.",
)
def certs(directory: Path, names: tuple[str, ...], days: int) -> None:
    """Create certificates for the nodes of a cluster. The first call also creates a certificate authority in DIRECTORY.

    Copy DIRECTORY/NAME to node NAME, and mount there with --tls. Keep DIRECTORY/ca.key secret: anyone who has it can
    join the cluster.

    Example: ckptfs certs ./certs --node a --node b
    """
    for name in names:
        check_node(name, {})
    if make_authority(directory, days):
        click.echo(f"{directory / CA_KEY}: new certificate authority; keep this key secret")
    for name in names:
        click.echo(f"{make_node(directory, name, days)}: certificate of node {name}")


@click.command(short_help="Say what a kill, or the loss of nodes, would change.")
@click.argument(
    "mountpoint", metavar="[PATH]", required=False, callback=or_only_mount, type=click.Path()
)
@click.option(
    "--lose", "lists", multiple=True, help="Names of the nodes, separated by commas, or `all`."
)
@json_option
def whatif(mountpoint: str, lists: tuple[str, ...], as_json: bool) -> int:
    """Say what ckptfs has learned about the job in PATH, and what a kill or the loss of a node would change now.

    With --lose, list the files below PATH that would be lost if these nodes failed at once, and say if the etcd of
    --new-cluster would lose its quorum. Nothing is changed. Exit status 6: at least one file would be lost.

    Example: ckptfs whatif /fsx/me/run --lose a,b
    """
    names = [name.strip() for text in lists for name in text.split(",")]
    return EXIT_NOT_DURABLE if answer_whatif(mountpoint, names, as_json=as_json) else 0


@click.command(short_help="Copy files to other nodes, then unmount.")
@mountpoint_argument
@timeout_option
@click.option("--stay", is_flag=True, help="Stay mounted.")
@json_option
def drain(mountpoint: str, timeout_s: float | None, stay: bool, as_json: bool) -> int:
    """Copy files without another replica to other nodes, then unmount MOUNTPOINT.

    Exit status 6: some files still have no other replica. They are listed, and MOUNTPOINT stays mounted. SIGTERM to the
    supervisor does the same, but unmounts in the end.

    Example: ckptfs drain /ckpt --timeout 2m
    """
    run = run_dir.find_live(mountpoint)
    if ask_worker(run, StatusRequest()).status["cluster"] is None:
        raise CkptfsError(
            f"{mountpoint}: not part of a cluster, so there is no other node to copy to; use `ckptfs umount`, which "
            "uploads remaining files if the mount has a store"
        )
    with ProgressBar("draining", quiet=as_json) as bar:
        answer = ask_worker(run, DrainRequest(timeout_s), bar.on_notice)
    say_warnings(answer.rescue_lines())
    left = answer.unsaved_count
    if not (left or stay):
        lifecycle.umount(
            mountpoint, timeout_s=UMOUNT_TIMEOUT_S, force=False, discard=False, check_pending=False
        )
    if as_json:
        files = [unsaved_row(each) for each in answer.unsaved]
        print_json({"left_files": left, "left": files, "unmounted": not (left or stay)})
    if left:
        say_error(f"{run.mountpoint()}: {count_text(left, 'file', 'is')} on no other node:")
        say_some([unsaved_line(each) for each in answer.unsaved], left)
        return EXIT_NOT_DURABLE
    if not as_json:
        prefix = f"{run.mountpoint()}: " if stay else f"unmounted {mountpoint}: "
        say(f"{prefix}all files are {'in the store' if answer.rescued_to else 'on other nodes'}")
    return 0 if stay else save_to_disk(run, quiet=as_json)


@click.command(short_help="Replace the token with which nodes join.")
@mountpoint_argument
@click.option(
    "--token-file",
    type=click.Path(path_type=Path),
    help="Where to write the token (default: in the state directory).",
)
@click.option(
    "--ttl",
    "ttl_s",
    type=Duration(),
    default=DEFAULT_TTL_S,
    show_default="24h",
    help="How long the token is valid; 0: until it is replaced.",
)
@click.option("--revoke", is_flag=True, help="Make no new token, so that no node can join.")
@json_option
def token(
    mountpoint: str, token_file: Path | None, ttl_s: float, revoke: bool, as_json: bool
) -> None:
    """Write a new token for `ckptfs mount --join`. The previous one becomes invalid; nodes that have joined stay.

    Works on any node of a cluster that was created with --new-cluster.

    Example: ckptfs token /ckpt --ttl 1h
    """
    from mount.forming import administration  # slow to import

    run = run_dir.find_live(mountpoint).require_own()
    state = _state_of(run)
    path = None if revoke else Path(os.path.abspath(token_file or state.token))
    administration.replace_token(state, path, ttl_s)
    address = str(state.config().address)
    if as_json:
        print_json({"join": address, "token_file": path and str(path)})
    elif path is None:
        say("revoked the token; no node can join until `ckptfs token` makes a new one")
    else:
        say_join_command(run.mountpoint(), address, path)


def say_join_command(mountpoint: str, address: str, token_file: Path) -> None:
    """Prints the command with which another node joins."""
    say(f"to add a node, copy {token_file} to it (keep it secret), and run there:")
    words = [os.path.abspath(mountpoint), "--join", address, "--token-file", token_file.name]
    say(f"  ckptfs mount {shlex.join(words)}")


@click.command("recover-quorum", short_help="Restart etcd after most of its members are lost.")
@mountpoint_argument
@click.option(
    "--state-dir",
    type=click.Path(path_type=Path),
    help="State directory of a node that is not mounted (default: as for `ckptfs mount`).",
)
@click.option(
    "--force",
    is_flag=True,
    help="Also if this node is the only member already, and new members get other data.",
)
@json_option
def recover_quorum(mountpoint: str, state_dir: Path | None, force: bool, as_json: bool) -> None:
    """Make this node the only member of its cluster's etcd. Other nodes then become members by themselves.

    Run it on one node only, and only if the other members are off: a member that is merely unreachable would continue
    as a second cluster. It refuses while etcd has a quorum. On a mounted node, it returns when the runs of the lost
    nodes are recovered, so jobs can start then.

    Example: ckptfs recover-quorum /ckpt
    """
    from mount.forming import administration  # slow to import

    state = StateDir.of_mount(run_dir.default_name(os.path.realpath(mountpoint)), state_dir)
    if state_dir is None:
        with contextlib.suppress(run_dir.NoSuchMount):
            state = _state_of(run_dir.find(mountpoint).require_own())
    if not state.is_enrolled():
        raise run_dir.NoSuchMount(
            f"{mountpoint}: no node has its state in {state.path}; pass --state-dir"
        )
    config, has_files = state.config(), False
    with contextlib.suppress(run_dir.NoSuchMount):
        has_files = run_dir.find(mountpoint).has_data()
    if config.store and (config.may_be_old or not has_files):
        raise CkptfsError(
            f"{state.path}: after a boot, only {config.store} can show that it is current; mount the node, and the "
            "cluster heals itself when the store answers"
        )
    administration.recover_quorum(state, force=force)
    node = config.node
    with contextlib.suppress(CkptfsError):  # a node that is not mounted waits when it mounts
        _wait_for_checkpoints(run_dir.find(mountpoint).require_live(mountpoint))
    if as_json:
        print_json({"members": [node]})
    else:
        say(f"etcd has a quorum again, with node {node} as its only member")


def _wait_for_checkpoints(run: run_dir.RunDir) -> None:
    """Waits, for a limited time, until the mount uses etcd again and has recovered the runs of the lost nodes."""
    deadline_s = time.monotonic() + RECONNECT_S
    while ask_worker(run, StatusRequest()).status["cluster"]["etcd"] == "unreachable":
        if time.monotonic() > deadline_s:
            say_warnings(
                ["the mount has not reached etcd yet; start jobs when `ckptfs status` shows that"]
            )
            return
        time.sleep(POLL_S)
    ask_worker(run, CheckpointsRequest())


def _state_of(run: run_dir.RunDir) -> StateDir:
    if (report := agent_report(run)) is None:
        raise CkptfsError(
            f"{run.mountpoint()}: not mounted with --new-cluster or --join, or with --cluster auto"
        )
    return StateDir(Path(report["state_dir"]))
