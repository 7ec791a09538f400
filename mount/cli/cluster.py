"""`ckptfs nodes`, `certs`, `whatif`, `drain`.

Invariants: private keys are readable by their owner only, from the first byte on. A node's certificate names that node
and nothing else. Existing files are never overwritten.
"""

from __future__ import annotations

import ipaddress
import os
import shutil
import subprocess
import tempfile
from pathlib import Path

import click
import msgspec

from fs.errors import CkptfsError
from mount import lifecycle
from mount.cli.output import (
    count_text,
    json_option,
    mountpoint_argument,
    print_json,
    print_table,
    say,
    say_error,
    say_some,
    say_wrapped,
    size_text,
    timeout_option,
)
from mount.cli.remote.calls import ask_worker
from mount.cli.remote.progress import ProgressBar
from mount.cli.remote.unsaved import unsaved_line, unsaved_row
from mount.cli.status import NODE_COLUMNS, cluster_lines, node_rows
from mount.config.settings import check_node
from mount.control.protocol import client
from mount.control.protocol.requests import DrainRequest, NodesRequest, StatusRequest, WhatifRequest
from mount.system import run_dir
from mount.system.exit_status import EXIT_NOT_DURABLE
from replicator.transport.tls import CA, CERTIFICATE, KEY

CA_KEY = "ca.key"
OPENSSL_TIMEOUT_S = 60.0
UMOUNT_TIMEOUT_S = 10.0
_NEW_KEY = ("-newkey", "ec", "-pkeyopt", "ec_paramgen_curve:P-256", "-nodes")
# strict clients, such as Python 3.13, require both
_AUTHORITY_EXTENSIONS = (
    "basicConstraints=critical,CA:TRUE",
    "keyUsage=critical,keyCertSign,cRLSign",
)


def _openssl(*arguments: str) -> None:
    program = shutil.which("openssl")
    if program is None:
        raise CkptfsError(
            "openssl: not found, but needed to make certificates; install the package openssl"
        )
    done = subprocess.run(
        [program, *arguments],
        stdin=subprocess.DEVNULL,
        capture_output=True,
        text=True,
        timeout=OPENSSL_TIMEOUT_S,
        check=False,
        umask=0o077,
    )
    if done.returncode:
        lines = done.stderr.strip().splitlines() or [f"exit status {done.returncode}"]
        raise CkptfsError(f"openssl {arguments[0]}: {lines[-1]}")


def make_authority(directory: Path, days: int) -> bool:
    """Creates a certificate authority in *directory* unless it exists; returns whether it was created."""
    directory.mkdir(mode=0o700, parents=True, exist_ok=True)
    if (directory / CA).exists():
        if not (directory / CA_KEY).exists():
            raise CkptfsError(
                f"{directory / CA_KEY}: missing, and needed to sign certificates; restore it, or use a new directory"
            )
        return False
    subject = ("-subj", "/CN=ckptfs cluster")
    options = ["-days", str(days)]
    options += [word for extension in _AUTHORITY_EXTENSIONS for word in ("-addext", extension)]
    files = ("-keyout", str(directory / CA_KEY), "-out", str(directory / CA))
    _openssl("req", "-x509", *_NEW_KEY, *subject, *options, *files)
    (directory / CA).chmod(0o644)
    return True


def _subject_alt_name(node: str) -> str:
    """Returns the subjectAltName for a name or an IP address. Certificates for etcd members can need an address."""
    try:
        return f"IP:{ipaddress.ip_address(node)}"
    except ValueError:
        return f"DNS:{node}"


def make_node(directory: Path, node: str, days: int) -> Path:
    """Creates and returns a node's directory for `--tls`, below the authority's. Raises CkptfsError if it exists."""
    check_node(node, {})
    target = directory / node
    if target.exists():
        raise CkptfsError(f"{target}: exists; remove it to make new certificates for {node}")
    with tempfile.TemporaryDirectory(
        prefix=f".{node}-", dir=directory, ignore_cleanup_errors=True
    ) as temporary:
        work = Path(temporary)
        request = str(work / "request")
        subject = ("-subj", f"/CN={node}", "-addext", f"subjectAltName={_subject_alt_name(node)}")
        _openssl("req", *_NEW_KEY, *subject, "-keyout", str(work / KEY), "-out", request)
        authority = ("-CA", str(directory / CA), "-CAkey", str(directory / CA_KEY))
        serial = ("-set_serial", f"0x{os.urandom(16).hex()}")
        out = ("-out", str(work / CERTIFICATE), "-days", str(days), "-copy_extensions", "copyall")
        _openssl("x509", "-req", "-in", request, *authority, *serial, *out)
        os.unlink(request)
        shutil.copyfile(directory / CA, work / CA)
        os.rename(work, target)
    return target


@click.command(short_help="List the members of the cluster.")
@mountpoint_argument
@json_option
def nodes(mountpoint: str, as_json: bool) -> None:
    """List the members of MOUNTPOINT's cluster, as this node sees them.

    Example: ckptfs nodes /ckpt
    """
    run = run_dir.find_containing(mountpoint).require_live(mountpoint)
    status = client.ask(run.control, NodesRequest()).status
    if as_json:
        print_json(status)
        return
    print_table(NODE_COLUMNS, node_rows(status["nodes"]))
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


@click.command(short_help="List files that would be lost with some nodes.")
@mountpoint_argument
@click.option("--lose", required=True, help="Names of the nodes, separated by commas.")
@json_option
def whatif(mountpoint: str, lose: str, as_json: bool) -> int:
    """List the files that would be lost if some nodes failed now, all at once. Exit status 6: at least one.

    Example: ckptfs whatif /ckpt --lose a,b
    """
    request = WhatifRequest(lose.split(","))
    lost = client.ask(run_dir.find_live(mountpoint).control, request)
    if as_json:
        print_json(msgspec.structs.asdict(lost))
    elif not lost.files:
        say(f"without {lose}: no file would be lost")
    else:
        files = f"{count_text(lost.files, 'file')} ({size_text(lost.bytes)})"
        say(f"without {lose}: {files} would be lost:")
        say_some(lost.paths, lost.files, err=False, limit=len(lost.paths))
    return EXIT_NOT_DURABLE if lost.files else 0


@click.command(short_help="Copy files to other nodes, then unmount.")
@mountpoint_argument
@timeout_option
@click.option("--stay", is_flag=True, help="Stay mounted.")
@json_option
def drain(mountpoint: str, timeout_s: float | None, stay: bool, as_json: bool) -> int:
    """Copy files without another replica to other nodes, then unmount MOUNTPOINT.

    Exit status 6: some files still have no other replica. They are listed, and MOUNTPOINT stays mounted. SIGTERM to the
    supervisor does the same, for at most stop_grace_s (a setting).

    Example: ckptfs drain /ckpt --timeout 2m
    """
    run = run_dir.find_live(mountpoint)
    if client.ask(run.control, StatusRequest()).status["cluster"] is None:
        raise CkptfsError(
            f"{mountpoint}: not part of a cluster, so there is no other node to copy to; use `ckptfs umount`, which "
            "uploads remaining files if the mount has an object store"
        )
    with ProgressBar("draining", quiet=as_json) as bar:
        answer = ask_worker(run, DrainRequest(timeout_s), bar.on_notice)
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
        say(f"{prefix}all files are on other nodes")
    return 0
