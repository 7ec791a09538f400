"""`ckptfs mount`, `restart`, `umount`, `install-helper`.

Invariants:
- `umount` looks for files that are not durable after it has unmounted, when no file can change any more. Its exit
  status says whether there are any.
- It writes the files that have no other copy to the local disk (mount.leftovers.reboots).
- It erases the only copy of a file only with --force, or with --discard-skipped if a rule excludes the file.
"""

import contextlib
import math
import os
import shutil
import signal
import sys
import textwrap
import time
from collections.abc import Callable
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING, Any

import click

from fs import presence
from fs.errors import STORE_LOST, CkptfsError, CodedError
from fs.storage.directory.share_check import ShareMissing, accept_store
from mount import lifecycle
from mount.cli.status import agent_report, report_lines, report_of
from mount.cli.unsaved import save_to_disk, unsaved_line
from mount.config import active, loader, settings
from mount.console.output import (
    Duration,
    count_text,
    json_option,
    mountpoint_argument,
    mountpoint_or_only,
    print_json,
    quiet_option,
    say,
    say_error,
    say_some,
    say_warnings,
    say_wrapped,
    size_text,
    skipped_text,
    worker_timeout_option,
)
from mount.console.progress import ProgressBar
from mount.daemon.supervision.systemd import Notifier
from mount.protocol import client
from mount.protocol.answers import DrainAnswer
from mount.protocol.calls import ask_worker
from mount.protocol.requests import DrainRequest
from mount.system import disk_copy, disk_dir, logind, mount_helper, run_dir
from mount.system.exit_status import EXIT_NOT_DURABLE
from mount.system.mounts import find_users
from mount.upgrade.installation import require_same_installation

if TYPE_CHECKING:
    from mount.forming.admission.enrolment import Enrolment

S3_FLAGS = ("endpoint_url", "region", "profile")
HELP_COLUMN = 24
LONG_WAIT_S = 5.0  # a script is told of a longer wait for the cluster
SHARE_WAIT_S, SHARE_LOOK_S = 60.0, 0.5
SECTIONS = {
    "Common options": "--durable --size --config --read-only",
    "A local disk": "--disk --disk-size",
    "Connection to S3": "--s3-endpoint --s3-region --s3-profile",
    "A cluster": "--cluster --state-dir --port --etcd-quota",
    "A cluster with tokens": "--new-cluster --join --token-file --token-ttl",
    "With an etcd of your own": "--tls --insecure-loopback",
    "A node of any cluster": "--node --replicas --domain --listen",
    "Permissions": "--mode --owner --noexec",
    "If the mount is refused": "--nonempty --set-aside --take-over",
    "Logs and metrics": "--log-level --log-format --metrics --foreground",
}


class _Sections(click.Command):
    """Lists its options under the titles of SECTIONS, and the others last."""

    def format_options(self, ctx: click.Context, formatter: click.HelpFormatter) -> None:
        records = {
            each.opts[0]: record
            for each in self.get_params(ctx)
            if isinstance(each, click.Option) and (record := each.get_help_record(ctx))
        }
        sections = {
            title: [records.pop(flag) for flag in flags.split()]
            for title, flags in SECTIONS.items()
        }
        for title, rows in (sections | {"Other options": list(records.values())}).items():
            with formatter.section(title):
                for flag, text in rows:
                    # textwrap would break "--new-cluster" and "read-only" at their hyphens
                    width = max(formatter.width - HELP_COLUMN, 20)
                    lines = textwrap.wrap(
                        text, width, break_on_hyphens=False, break_long_words=False
                    )
                    head = f"  {flag}  ".ljust(HELP_COLUMN)
                    if len(head) > HELP_COLUMN:
                        head = f"  {flag}\n" + " " * HELP_COLUMN
                    formatter.write(head + ("\n" + " " * HELP_COLUMN).join(lines) + "\n")


def _option[Command: Callable[..., Any]](
    flag: str, text: str, *name: str, **details: Any
) -> Callable[[Command], Command]:
    """Returns the option "--NAME METAVAR". Without a METAVAR it is a switch, which is None unless it is given."""
    flag, _, metavar = flag.partition(" ")
    details |= {"metavar": metavar} if metavar else {"is_flag": True, "default": None}
    return click.option(flag, *name, help=text, **details)


@click.command(cls=_Sections, short_help="Mount the filesystem.")
@mountpoint_argument
@_option("--size SIZE", "Memory for files: 8GiB, or 50% of this node's RAM (default: 50%).")
@_option(
    "--disk DIR",
    "New directory on a local disk, for files that RAM has no room for. A crash of the machine loses them too.",
    type=click.Path(),
)
@_option("--disk-size SIZE", "How much of --disk to use: 2TiB, or 80% of its free space (default).")
@_option("--name NAME", "Name of the mount (default: derived from the path).")
@_option(
    "--mode MODE",
    "Mode of the root directory: 1777 lets all users save, 2775 the group of --owner.",
)
@_option("--owner OWNER", "Owner of the root directory: USER, USER:GROUP or :GROUP.")
@_option(
    "--config FILE",
    "Configuration file (TOML).",
    "config_path",
    # in a user namespace, access(2) refuses the descriptor in /proc that `ckptfs run` passes
    type=click.Path(path_type=Path, readable=False),
)
@_option("--read-only", "Mount read-only; without --cluster, write nothing to --durable.")
@_option("--noexec", "Do not allow programs on the mount to run.")
@click.option("--foreground", is_flag=True, help="Stay in the foreground and log to stderr.")
@click.option(
    "--require-passthrough/--allow-plain",
    default=None,
    help="If the kernel lacks FUSE passthrough: fail, or use the slower plain I/O path (default).",
)
@_option("--force-plain", "Do not use FUSE passthrough.")
@click.option("--nonempty", is_flag=True, help="Mount over a directory that is not empty.")
@_option("--durable STORE", "Store for uploads: s3://BUCKET/PREFIX or a directory.")
@_option("--s3-endpoint URL", "S3 server other than AWS: http(s)://HOST[:PORT].", "endpoint_url")
@_option("--s3-region REGION", "Region of the bucket (default: AWS configuration).", "region")
@_option("--s3-profile NAME", "Profile in ~/.aws/config (default: AWS configuration).", "profile")
@_option("--new-cluster", "Create a cluster, and print how other nodes join it.")
@_option("--join ADDRESS", "Join the cluster of the node at HOST[:PORT]; needs --token-file.")
@_option(
    "--token-file FILE",
    "File with the token for --join; --new-cluster writes it (default: in --state-dir).",
    type=click.Path(),
)
@_option(
    "--token-ttl TIME",
    "How long the token of --new-cluster is valid (default: 24h); 0: until it is replaced.",
    "token_ttl_s",
    type=Duration(),
)
@_option(
    "--state-dir DIR",
    "For keys and etcd's data (default: /var/lib/ckptfs/NAME).",
    type=click.Path(),
)
@_option("--port PORT", "First of four ports (default: 9470); 0: any free ones.", type=int)
@_option("--etcd-quota SIZE", "Size limit of etcd's database (default: unchanged; 2GiB at first).")
@_option(
    "--cluster CLUSTER",
    "auto: join the cluster of --durable, or found it; the same on every node. With an etcd of your own: "
    "etcds://HOST:PORT[,HOST:PORT][/NAME].",
)
@_option("--node NAME", "Name of this node (default, except with your own etcd: the host name).")
@click.option(
    "--domain",
    multiple=True,
    metavar="LEVEL=LABEL",
    help="Failure domain of this node: zone=Z, rack=R, host=H. within=Z keeps replicas in Z.",
)
@_option(
    "--listen ADDRESS",
    "Address for the other nodes: HOST[:PORT]. HOST may be an interface such as ib0, or a subnet such as "
    "10.2.0.0/24 (default: the address from which etcd is reached).",
)
@_option("--tls DIR", "Directory with ca.pem, node.pem and node.key (see `ckptfs certs`).")
@_option("--insecure-loopback", "No TLS; only for a cluster of one user's mounts on this machine.")
@_option("--replicas COUNT", "Replicas of each file on other nodes (default: 1).", type=int)
@_option("--metrics ADDRESS", "Address of /metrics for Prometheus: HOST:PORT; empty: none.")
@_option(
    "--log-format FORMAT",
    "Log format: text (default) or json.",
    type=click.Choice(["text", "json"], case_sensitive=False),
)
@_option("--log-level LEVEL", "Lowest level to log: debug, info (default), warning or error.")
@click.option("--dry-run", is_flag=True, help="Check the settings, and mount nothing.")
@click.option(
    "--set-aside",
    is_flag=True,
    help="Start empty; keep the files of the last mount under another name.",
)
@click.option(
    "--commit",
    metavar="NAME",
    help="The file that ends each save, such as meta.json. Sets `commit` for all paths.",
)
@click.option(
    "--take-over", is_flag=True, help="Upload to --durable even if another mount owns it."
)
@json_option
def mount(
    mountpoint: str,
    *,
    config_path: Path | None,
    foreground: bool,
    nonempty: bool,
    set_aside: bool,
    take_over: bool,
    dry_run: bool,
    as_json: bool,
    **flags: Any,
) -> None:
    """Mount at MOUNTPOINT, and return when the filesystem is ready.

    Files live in RAM. A crash of the machine loses those that are neither in the store nor on another node of a
    cluster. An orderly stop writes them to the local disk, and the next mount has them again.

    S3 credentials come from the standard AWS chain (environment, ~/.aws/credentials, instance role).

    Example: ckptfs mount /ckpt --durable s3://my-bucket/team --cluster auto
    """
    given = _load(config_path, flags)
    enrolment = _enrolment(mountpoint, given)
    loaded = given if enrolment is None else enrolment.check(given)
    loaded.check_complete()
    say_warnings(loaded.warnings)
    if loaded.settings.preemption_command and not (
        loaded.settings.durable or loaded.settings.cluster
    ):
        say_warnings(["preemption_command has nowhere to copy files: set durable or cluster"])
    if dry_run:
        if logind.deletes_at_logout(run_dir.base_dir(), os.getuid()):
            say_warnings([f"{logind.CAUSE}, also those of this mount; {logind.REMEDY}"])
        lifecycle.dry_run(mountpoint, loaded, is_enrolling=enrolment is not None)
        if as_json:
            print_json({"mountpoint": os.path.abspath(mountpoint), "dry_run": True})
        else:
            say(f"{mountpoint}: the settings are valid; nothing was mounted")
        return
    _require_safe_logout(loaded.settings)
    if enrolment is not None and lifecycle.find_kept(mountpoint, given.settings.name) is None:
        lifecycle.prepare_mountpoint(mountpoint, nonempty)
    with ProgressBar("mounting", quiet=as_json or foreground) as bar:
        tell = _WaitReport(bar.show_step, foreground=foreground, quiet=as_json).tell
        _await_own_share(given.settings, enrolment, tell)
        lane = mount_node(
            mountpoint,
            given,
            enrolment and enrolment._replace(takes_over=take_over, on_waiting=tell),
            foreground=foreground,
            nonempty=nonempty,
            set_aside=set_aside,
            take_over=take_over,
            on_waiting=bar.show_step,
        )
    if as_json:
        node = {} if enrolment is None else enrolment.describe()
        print_json({"mountpoint": os.path.abspath(mountpoint), "lane": lane} | node)
        return
    say(f"ckptfs on {mountpoint} (I/O path: {lane})")
    report = report_of(run_dir.find(mountpoint))
    for text, colour in report_lines(report):
        say_wrapped(text, colour, err=bool(colour))
    if enrolment is not None:
        _say_how_to_join(mountpoint, enrolment)


def _require_safe_logout(used: settings.Settings) -> None:
    """Raises CkptfsError if a logout would delete files that have no other copy. `ckptfs run` decides for its mount."""
    if used.name and run_dir.RunDir(used.name).is_of_job():
        return
    if problem := logind.prevent_deletion(run_dir.base_dir(), os.getuid(), say_error):
        if not used.read_only or used.cluster or used.runs_etcd:
            raise CkptfsError(problem)
        say_warnings([problem])


def mount_node(
    mountpoint: str,
    given: loader.LoadedSettings,
    enrolment: Enrolment | None,
    *,
    foreground: bool = False,
    nonempty: bool = False,
    set_aside: bool = False,
    take_over: bool = False,
    on_waiting: Callable[[str], None] = lambda message: None,
) -> str:
    """Finds the node's cluster, mounts, and returns the lane. Raises CkptfsError."""
    start = partial(
        lifecycle.mount, mountpoint, foreground=foreground, nonempty=nonempty, on_waiting=on_waiting
    )
    run = run_dir.RunDir(given.settings.name or run_dir.default_name(os.path.realpath(mountpoint)))
    restore = partial(_restore, run, on_waiting, foreground=foreground, sets_aside=set_aside)
    if enrolment is None:
        restore()
        # lifecycle.mount polls for these signals and undoes everything; after it returns they have no effect
        signal.pthread_sigmask(signal.SIG_BLOCK, lifecycle.STOP_SIGNALS)
        return start(given, set_aside=set_aside, take_over=take_over)
    from mount.leftovers.rescue import rescue_other_cluster  # slow to import

    while True:
        try:
            with enrolment._replace(run=run).enrolled(given) as loaded:
                loaded.check_complete()
                # a new node may only now have learned the store, and has a state directory for its note
                _await_own_share(loaded.settings, enrolment, enrolment.on_waiting)
                restore()  # only now, because the enrolment takes an empty RAM as the sign of a boot
                cluster_id = enrolment.state.config().cluster_id
                is_kept = (
                    not run.is_live() and lifecycle.find_kept(mountpoint, run.name) is not None
                )
                if not set_aside and (
                    text := rescue_other_cluster(run, enrolment.state.config(), is_mounted=is_kept)
                ):
                    say_warnings([text] if foreground else [])  # otherwise the status shows it
                signal.pthread_sigmask(signal.SIG_BLOCK, lifecycle.STOP_SIGNALS)
                # with a known cluster, the enrolment has claimed the store
                takes_over = take_over and not cluster_id
                lane = start(
                    loaded,
                    set_aside=set_aside,
                    take_over=takes_over,
                    state_dir=enrolment.state.path,
                )
                break
        except CodedError as error:
            if error.code != STORE_LOST:
                raise
            signal.pthread_sigmask(signal.SIG_UNBLOCK, lifecycle.STOP_SIGNALS)
            enrolment = enrolment._replace(takes_over=False)
    if enrolment.token_file is not None:
        try:
            enrolment.state.deliver_token(enrolment.token_file)
        except CkptfsError as error:
            say_warnings([f"{error}; `ckptfs token` writes a new token"])
    return lane


def _restore(
    run: run_dir.RunDir, show: Callable[[str], None], *, foreground: bool, sets_aside: bool
) -> None:
    """Loads the files that the last stop has written to the disk. Raises CkptfsError."""
    if run.is_of_job() or not disk_copy.copies_in(run.path.parent):
        return
    from mount.leftovers.reboots import restore  # slow to import

    report = _WaitReport(show, foreground=foreground, quiet=False)
    tell = partial(report.tell, "loading the files of the last mount from the disk")
    say_warnings(restore(run, tell, sets_aside=sets_aside))


def await_share(
    store: str,
    tell: Callable[[str], None],
    node_folder: Path | None = None,
    *,
    is_job: bool = False,
) -> None:
    """Waits until the filesystem of the directory *store* is mounted. Raises CkptfsError."""
    deadline_s = time.monotonic() + SHARE_WAIT_S
    while store:
        try:
            accept_store(store, node_folder, is_job=is_job)
            return
        except ShareMissing as error:
            if time.monotonic() > deadline_s:
                raise CkptfsError(f"gave up after {SHARE_WAIT_S:.0f} s: {error}") from None
            tell(f"waiting: {error}")
        time.sleep(SHARE_LOOK_S)


def _await_own_share(
    used: settings.Settings, enrolment: Enrolment | None, tell: Callable[[str], None]
) -> None:
    if used.name and run_dir.RunDir(used.name).is_of_job():
        return  # `ckptfs run` has waited, outside of the job's namespace
    store, folder = used.store_directory, None
    if enrolment is not None and enrolment.state.is_enrolled():
        inherited = settings.Settings(durable=enrolment.state.config().shared.get("durable", ""))
        store, folder = store or inherited.store_directory, enrolment.state.tls
    await_share(store, tell, folder)


class _WaitReport:
    """Tells why a node waits for its store or its cluster: on a terminal through *show*, and otherwise in lines."""

    def __init__(self, show: Callable[[str], None], *, foreground: bool, quiet: bool) -> None:
        self._show = show
        is_shown = quiet or (sys.stderr is not None and sys.stderr.isatty())
        self._from_s = time.monotonic() + (
            0 if foreground else math.inf if is_shown else LONG_WAIT_S
        )
        self._systemd = Notifier(enabled=foreground, environ=dict(os.environ))
        self._said: set[str] = set()

    def tell(self, reason: str) -> None:
        self._show(reason)
        self._systemd.notify(
            f"EXTEND_TIMEOUT_USEC={round(lifecycle.READY_TIMEOUT_S * 1e6)}", f"STATUS={reason}"
        )
        if time.monotonic() >= self._from_s and reason not in self._said:
            self._said.add(reason)
            say(f"ckptfs: {reason}", err=True)


def _load(config_path: Path | None, flags: dict[str, Any]) -> loader.LoadedSettings:
    """Loads the settings. --new-cluster and --join each override the other's key, so that nodes can share a file."""
    if flags["new_cluster"] and flags["join"] is not None:
        raise settings.ConfigError("--new-cluster and --join contradict each other: choose one")
    if flags["join"] is not None and not flags["join"].strip():
        raise settings.ConfigError("--join: the address is empty; write HOST[:PORT]")
    flags["domain"] = settings.parse_domains(flags["domain"])
    s3 = {name: flags.pop(name) for name in S3_FLAGS}
    loaded = loader.load_all(config_path, flags, s3)
    if flags["new_cluster"] and loaded.settings.join:
        override = loader.GivenValue("join", "", "--new-cluster")
    elif flags["join"] and loaded.settings.new_cluster:
        override = loader.GivenValue("new_cluster", False, "--join")
    else:
        return loaded
    return loader.load_with_overrides(loaded.path, [*loaded.given, override])


def _enrolment(mountpoint: str, loaded: loader.LoadedSettings) -> Enrolment | None:
    """Returns None unless the cluster runs its own etcd. Raises ConfigError for settings that need that."""
    used, origins = loaded.settings, loaded.origins
    loaded.check_consistent()
    if origins.get("token_ttl_s") == "--token-ttl" and not used.new_cluster:
        raise settings.ConfigError("--token-ttl needs --new-cluster; or see `ckptfs token --help`")
    if not used.runs_etcd:
        for key in ("token_file", "state_dir", "port", "etcd_quota"):
            if getattr(used, key) not in (None, ""):
                named = origins[key] if origins[key][:2] == "--" else f"{origins[key]}: {key}"
                raise settings.ConfigError(
                    f"{named} needs --new-cluster or --join, or --cluster auto"
                )
        return None
    from mount.forming.admission.enrolment import Enrolment  # slow to import
    from mount.forming.state.state_dir import StateDir

    name = used.name or run_dir.default_name(os.path.realpath(mountpoint))
    chosen = Path(used.state_dir) if used.state_dir else None
    return Enrolment(used, StateDir.of_mount(name, chosen))


def _say_how_to_join(mountpoint: str, enrolment: Enrolment) -> None:
    from mount.cli.cluster import say_join_command

    node = enrolment.describe()
    if node["token_file"] is not None:
        say_join_command(mountpoint, node["join"], Path(node["token_file"]))


@click.command(short_help="Restart the daemon without interrupting jobs.")
@mountpoint_or_only
@worker_timeout_option
@json_option
def restart(mountpoint: str, timeout_s: float, as_json: bool) -> None:
    """Start a new worker process that takes over the mount, for example after an upgrade. Applications see no errors.

    Example: ckptfs restart /ckpt
    """
    require_same_installation(run_dir.find_live(mountpoint).require_own())
    before, after = lifecycle.restart(mountpoint, timeout_s=timeout_s)
    if as_json:
        print_json({"mountpoint": mountpoint, "worker_before": before, "worker_after": after})
        return
    say(f"restarted: worker process {before} -> {after}")


@click.command("install-helper", short_help="Make mount(8) and /etc/fstab work.")
@click.option(
    "--directory", default="/sbin", show_default=True, help="Where mount(8) looks for helpers."
)
def install_helper(directory: str) -> None:
    """Install the helpers for the type fuse.ckptfs: mount(8) and /etc/fstab can then mount, and umount(8) waits.

    Example: ckptfs install-helper && mount -t fuse.ckptfs ckptfs /ckpt -o size=50%
    """
    for path in mount_helper.install(Path(directory)):
        say(f"installed {path}")


@click.command(short_help="Upload remaining files, then unmount.")
@mountpoint_argument
@click.option(
    "--timeout",
    "timeout_s",
    type=Duration(),
    default=10.0,
    show_default="10s",
    help="How long to wait for programs that use the mount.",
)
@click.option("--force", is_flag=True, help="Unmount even if programs use the mount.")
@click.option("--discard", is_flag=True, help="Also erase all files in memory.")
@click.option(
    "--discard-skipped",
    is_flag=True,
    help="Like --discard, and also erase files that a rule excludes from the upload.",
)
@click.option(
    "--drain-timeout",
    "drain_s",
    type=Duration(),
    help="Stop uploading after this time (default: the setting umount_drain_s, or 5m without progress).",
)
@click.option("--no-drain", is_flag=True, help="Do not upload remaining files.")
@quiet_option
@json_option
def umount(
    mountpoint: str,
    timeout_s: float,
    force: bool,
    discard: bool,
    discard_skipped: bool,
    drain_s: float | None,
    no_drain: bool,
    quiet: bool,
    as_json: bool,
) -> int:
    """Unmount MOUNTPOINT. Its files stay in RAM, and the next mount has them again, unless you pass --discard.

    With --durable, files that are not in the store yet are uploaded first. Exit status 6: some could not be
    uploaded. They are listed, and the next mount continues the upload. Files without another copy are also written
    to the local disk, so that they survive a reboot; if that fails, the exit status is 6 too.

    --discard frees the memory, but fails while a file is not in the store. --discard-skipped also erases files
    that a rule excludes from the upload, except in a cluster. --discard --force erases everything. If the cluster
    runs its own etcd, --discard also deletes the node's state directory.

    Example: ckptfs umount /ckpt --drain-timeout 5m
    """
    discard |= discard_skipped
    if discard and lifecycle.discard_copy(mountpoint, force=force):
        if as_json:
            print_json({"mountpoint": mountpoint, "discarded": True})
        else:
            say(f"erased the files that {mountpoint} had left on the disk")
        return 0
    run = run_dir.find(mountpoint).require_own()
    has_copies, drained = True, None
    quiet = quiet or as_json
    if run.is_live():
        with contextlib.suppress(settings.ConfigError):
            used = active.read(run).settings
            has_copies = bool(used.durable or used.cluster)
        if has_copies and not (force and discard):
            if not (force or quiet or no_drain) and (users := find_users(run.mountpoint())):
                # before the upload, so that they can be stopped while it runs
                text = f"in use by {users}; uploading first, stop them meanwhile"
                say(f"{run.mountpoint()}: {text}", err=True)
            request = DrainRequest(0.0 if no_drain else drain_s, confirm=discard)
            drained = drain_with_progress(run, request, quiet=quiet)
            say_warnings([] if drained is None else drained.rescue_lines())
            if discard and drained is not None:
                _refuse_loss(run.mountpoint(), drained, discard_skipped=discard_skipped)
    agent = agent_report(run)
    try:
        done = lifecycle.umount(
            mountpoint,
            timeout_s=timeout_s,
            force=force,
            discard=discard,
            discard_skipped=discard_skipped,
            check_pending=has_copies,
            confirmed=drained is not None,
        )
    except lifecycle.NotDurable:
        save_to_disk(run, quiet=True)
        raise
    if discard and agent is not None:
        from mount.forming.state.state_dir import StateDir  # only such nodes need it

        StateDir(Path(agent["state_dir"])).discard()
    if as_json:
        status = _print_json(mountpoint, done, discard=discard)
    else:
        drained = drained or DrainAnswer()
        status = _print_unmounted(mountpoint, done, drained, discard=discard, quiet=quiet)
    return save_to_disk(run, quiet=quiet) or status


def _print_json(mountpoint: str, done: lifecycle.Unmounted, *, discard: bool) -> int:
    unsaved = [] if done.pending is None else done.pending.unsaved
    report = {
        "mountpoint": mountpoint,
        "name": done.run.name,
        "discarded": discard,
        "arena_bytes": _used_bytes(done.run),
        "not_safe": len(unsaved),
        "skipped": 0 if done.pending is None else len(done.pending.skipped),
        "paths": [each.key for each in unsaved],
    }
    print_json(report)
    return EXIT_NOT_DURABLE if unsaved and not discard else 0


def _used_bytes(run: run_dir.RunDir) -> int:
    return shutil.disk_usage(run.arena).used if presence.is_dir(run.arena) else 0


def _print_unmounted(
    mountpoint: str, done: lifecycle.Unmounted, drained: DrainAnswer, *, discard: bool, quiet: bool
) -> int:
    if discard:
        say(f"unmounted {mountpoint} and erased its files")
    else:
        on_disk = disk_dir.used_bytes(done.run.path)
        disk = f" and on the disk ({size_text(on_disk)})" if on_disk else ""
        say(
            f"unmounted {mountpoint}; its files stay in RAM ({size_text(_used_bytes(done.run))}){disk} for the next "
            f"mount; to free the memory: ckptfs umount {done.run.name} --discard"
        )
    say_warnings(drained.undeleted)
    pending = done.pending
    if pending is not None and pending.skipped and not quiet:
        size = sum(each.size_bytes for each in pending.skipped)
        fate = "erased" if discard else "kept in RAM"
        say(f"{skipped_text(len(pending.skipped), size)}; {fate}:")
        say_some([unsaved_line(each) for each in pending.skipped], err=False)
    if pending is None or not pending.unsaved:
        return 0
    fate = "lost" if discard else "kept in RAM, the next mount continues the upload"
    changes = count_text(len(pending.unsaved), "change")
    say_error(f"{mountpoint}: {changes} {pending.problem}; {fate}:")
    known = {each.key: each for each in drained.unsaved}  # with the reason
    say_some([unsaved_line(known.get(each.key, each)) for each in pending.unsaved])
    return 0 if discard else EXIT_NOT_DURABLE


def drain_with_progress(
    run: run_dir.RunDir, request: DrainRequest, *, quiet: bool
) -> DrainAnswer | None:
    """Uploads remaining files. None: the worker did not report the result."""
    try:
        with ProgressBar("draining", quiet=quiet) as bar:
            return ask_worker(run, request, bar.on_notice)
    except CkptfsError as error:
        if request.confirm and not isinstance(error, client.ConnectionLost):
            raise lifecycle.NotDurable(
                f"{run.mountpoint()}: still mounted: {error}; unmount without --discard, or pass --force to erase "
                "files that exist nowhere else"
            ) from error
        say_error(f"{run.mountpoint()}: cannot upload remaining files: {error}")
    return None  # lifecycle.umount reads the numbers from the index


def _refuse_loss(mountpoint: str, drained: DrainAnswer, *, discard_skipped: bool) -> None:
    """Raises NotDurable if --discard would erase files that exist nowhere else."""
    count, skipped = drained.unsaved_count, drained.skipped_files
    if count:
        why = f"{count_text(count, 'change')} would be lost"
        remedy = (
            "wait longer (--drain-timeout), unmount without --discard, or erase them with --force"
        )
        listed = [each for each in drained.unsaved if each.state != "skipped"]
    elif skipped and not discard_skipped:
        why = f"{skipped_text(skipped, drained.skipped_bytes)}, and they would be lost"
        remedy = (
            f"upload them (`ckptfs persist {mountpoint}`), unmount without --discard, or erase them with "
            "--discard-skipped"
        )
        listed = [each for each in drained.unsaved if not each.key.endswith("/")]
    else:
        return
    say_some([unsaved_line(each) for each in listed], count or skipped)
    raise lifecycle.NotDurable(f"{mountpoint}: still mounted: {why} (listed above); {remedy}")
