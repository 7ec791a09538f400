"""All settings, with type, description and validation.

Invariants:
- An existing Settings object is valid.
- Errors name the key and the allowed values.
- docs/configuration.md and error messages use DESCRIPTIONS.
"""

import grp
import ipaddress
import itertools
import os
import pwd
import re
from collections.abc import Iterator
from typing import Any, Literal

import msgspec

from fs.errors import CkptfsError
from fs.policy.rules import Rule, covers
from fs.safety_times import LEASE_S
from fs.storage.options import InvalidStoreOption, S3Options, check_url
from mount.system.exit_status import EXIT_USAGE

DEFAULT_NAME = "default"
AUTO = "auto"  # as `cluster`: the nodes find each other through the store
DEFAULT_PORT = 2379
DEFAULT_SIZE = "50%"
DEFAULT_DISK_SIZE = "80%"
LEVELS = ("zone", "rack", "host", "within")
_NAME = re.compile(r"[A-Za-z0-9][A-Za-z0-9._-]{0,63}")
SCHEMES = ("etcd", "etcds")  # without and with TLS
_FORM = "write etcds://HOST:PORT[,HOST:PORT][/NAME], or etcd:// if etcd has no TLS"


class ConfigError(CkptfsError):
    """A setting is invalid."""

    exit_status = EXIT_USAGE


def parse_cluster(url: str) -> tuple[list[tuple[str, int]], str]:
    """Splits a cluster URL into the endpoints of etcd and the name of the cluster. Raises ConfigError."""
    scheme, separator, rest = url.partition("://")
    if "://" in rest:
        raise ConfigError(f"cluster {url!r}: all endpoints must have the same scheme: {_FORM}")
    if scheme not in SCHEMES or not separator:
        raise ConfigError(f"cluster {url!r}: {_FORM}; or auto, without an etcd of your own")
    hosts, slash, name = rest.partition("/")
    if slash and not _NAME.fullmatch(name):
        raise ConfigError(
            f"cluster {url!r}: the name {name!r} must be 1-64 letters, digits, '.', '_' or '-'"
        )
    setting = f"cluster {url!r}"
    endpoints = [parse_address(setting, host, DEFAULT_PORT, _FORM) for host in hosts.split(",")]
    return endpoints, name or DEFAULT_NAME


def wants_tls(url: str) -> bool:
    """Returns whether a cluster URL requires TLS to etcd."""
    return url.startswith("etcds://")


def parse_address(setting: str, text: str, default_port: int, form: str) -> tuple[str, int]:
    """Parses HOST[:PORT], with IPv6 in brackets. Raises ConfigError about *setting*, with a hint (*form*)."""
    match = re.fullmatch(r"(\[[0-9A-Fa-f:.]+\]|[^:\[\]\s]+)(?::(\d{1,5}))?", text)
    port = default_port if match is None or match[2] is None else int(match[2])
    if match is None or port > 65535 or match[1].isdigit():  # "9469" is a port without its host
        raise ConfigError(f"{setting}: {text!r} is not an address: {form}")
    return match[1].strip("[]"), port


def parse_listen(text: str) -> tuple[str, int]:
    """Parses the setting `listen` into a host, interface or subnet, and a port or 0. Raises ConfigError."""
    match = re.fullmatch(r"\[?([0-9A-Fa-f:.]+)\]?(/\d+)\]?(?::(\d{1,5}))?", text)
    if match is not None and (port := int(match[3] or 0)) <= 65535:
        host = match[1] + match[2]
    else:
        form = "write HOST[:PORT]; HOST may be an interface or a subnet"
        host, port = parse_address("listen", text, 0, form)
    if "/" in host:
        try:
            ipaddress.ip_network(host, strict=False)
        except ValueError:
            raise ConfigError(
                f"listen: {host!r} is not a subnet: write it like 10.2.0.0/24"
            ) from None
    return host, port


def check_node(node: str, domain: dict[str, str]) -> None:
    """Raises ConfigError if the name of a node or its failure domain is invalid."""
    if node and not _NAME.fullmatch(node):
        raise ConfigError(f"node {node!r}: must be 1-64 letters, digits, '.', '_' or '-'")
    for level, label in domain.items():
        if level not in LEVELS:
            raise ConfigError(f"domain {level!r}: unknown level; use {', '.join(LEVELS)}")
        if not _NAME.fullmatch(label):
            raise ConfigError(
                f"domain {level}={label!r}: must be 1-64 letters, digits, '.', '_' or '-'"
            )


def parse_domains(texts: tuple[str, ...], setting: str = "--domain") -> dict[str, str] | None:
    """Parses texts like LEVEL=LABEL[,LEVEL=LABEL]. None if there are none. Raises ConfigError about *setting*."""
    domain = {}
    for text in texts:
        for pair in filter(str.strip, text.split(",")):
            level, equals, label = pair.partition("=")
            if not equals:
                raise ConfigError(f"{setting} {pair!r}: write LEVEL=LABEL, such as rack=r1")
            domain[level.strip().lower()] = label.strip()
    return domain or None


_UNITS = {"": 1, "K": 1 << 10, "M": 1 << 20, "G": 1 << 30, "T": 1 << 40}
_SIZE = re.compile(
    r"(?P<number>\d{1,20}(?:\.\d+)?|\.\d+)\s*(?P<unit>[KMGT]?)(?:i?B|(?<=[KMGT])i)?", re.IGNORECASE
)
_PERCENT = re.compile(r"(?P<number>\d+(?:\.\d+)?)\s*%")
MIN_SIZE_BYTES = 16 << 20
MIN_PART_BYTES, MAX_PART_BYTES = 5 << 20, 64 << 20  # S3's minimum; and a limit for memory use
MAX_ID = (1 << 32) - 2
MAX_ETCD_BYTES = 100 << 30
JOIN_PORT = 9470
JOIN_ADVICE = (
    "; to add this node to that cluster, replace --new-cluster by --join HOST --token-file FILE"
)
_JOIN_FORM = "write HOST[:PORT], as `ckptfs mount --new-cluster` or `ckptfs token` has printed it"
METRICS_PORT = 9469
METRICS_FORM = "write HOST:PORT, such as 127.0.0.1:9469, or leave it empty to disable metrics"
_IN_JOBS = ". [A job waits longer](reference.md#timeouts), unless you set it"

# The meaning of each key, for docs/configuration.md and error messages.
DESCRIPTIONS = {
    "The mount": {
        "size": (
            "the most memory for files: `64GiB`, or `50%` of the RAM of this node (or its cgroup); at least 16 MiB. "
            "Files get less [while less is free](sizing.md#memory-that-is-shared)"
        ),
        "disk": (
            "directory on a [local disk](sizing.md#a-local-disk), for files that RAM has no room for; only this mount "
            "may use it. Empty: none"
        ),
        "disk_size": "how much of `disk` to use: `2TiB`, or `80%` of its free space; at least 16 MiB",
        "name": "name of the mount (default: derived from its path); its internal files are in `CKPTFS_RUN_DIR/NAME`",
        "mode": (
            "permissions of the root directory, set at each mount: `1777` lets everybody save there, as in `/tmp`; "
            "`2775` a group (see `owner`). Empty: unchanged (`0755` at first)"
        ),
        "owner": (
            "owner of the root directory, set at each mount: `USER`, `USER:GROUP` or `:GROUP`. Empty: unchanged (at "
            "first, the user who mounts)"
        ),
        "read_only": (
            "mount [read-only](operations.md#other-ways-to-mount), for evaluation and inference; without `cluster`, "
            "nothing is written to the store"
        ),
        "noexec": "do not allow programs on the mount to be executed",
        "settle_s": (
            "a first save without a final marker or pointer can become safe after this pause; above 0, up to 86400"
        ),
        "require_passthrough": "refuse to mount if the kernel does not support passthrough",
        "force_plain": "never use passthrough",
        "ignore_job_limits": "use passthrough also for writers whose memory limit is unknown or tight",
        "first_save_fits": "passthrough for all ranks of a first save; one beyond the free memory fails with ENOSPC",
        "hang_timeout_s": "replace a worker that has not answered for this long; 0.1 to 86400",
        "give_up_s": "open files give EIO after this long without a worker; if you set it, all calls do; 0.1 to 86400",
        "stop_grace_s": (
            "after SIGTERM, except in a job: time for applications to stop; if you set it, also the limit for copying "
            "the remaining files; 0.1 to 86400"
        ),
    },
    "The store": {
        "durable": "the store for uploads: `s3://BUCKET/PREFIX` or a directory; `none`: no store",
        "s3": "connection to S3: see the table below",
        "rules": "which files to upload and replicate: see the table below",
        "trash_s": (
            "how long deleted files stay in [the trash](mount-with-s3.md#undo-a-deletion), unless a rule retains them; "
            "0 (no trash) to 31622400"
        ),
        "part_size": (
            "size of a multipart-upload part; `5MiB` to `64MiB`; the default grows to 64 MiB for large files, and "
            "means 256 MiB in a directory"
        ),
        "transfers": (
            "parallel uploads of this node, and parallel downloads from the store and from each other node; 1 to 256. "
            "On larger nodes, the default is one for each core, up to 128. With a bucket, "
            "it is enough to fill the fastest "
            "network card, up to four for each core and 256; two for each core if no card reports its speed. "
            "Each needs a GiB of the RAM that the mount may use"
        ),
        "full_wait_s": "how long a write waits for free memory before it fails with ENOSPC; 0 to 86400"
        + _IN_JOBS,
        "read_timeout_s": (
            "how long to retry a read from another node or the store, or an fsync that waits for them, before "
            "it fails with EIO; 1 to 86400" + _IN_JOBS
        ),
        "reserve": "share of the memory to keep free by evicting uploaded files; `0%` to `50%`",
        "umount_drain_s": (
            "how long `umount`, `run` and a stop upload; the default counts from the last progress; 0 to 86400"
        ),
        "scrub_mib_s": "speed at which files in memory are checked for damage, in MiB/s; 0 (off) to 100000",
        "scrub_period_s": "shortest time between two checks of the same file; 1 to 31622400",
    },
    "The cluster": {
        "cluster": (
            "`auto`: join the cluster of the store, or found it. With an etcd of your own: "
            "`etcds://HOST:PORT[,HOST:PORT][/NAME]`, or `etcd://` without TLS"
        ),
        "node": "name of this node in the cluster",
        "domain": "failure domain: `zone`, `rack` and `host`; replicas go to others, "
        "but stay among nodes with the same `within`. As a variable: `rack=r1,zone=a`",
        "listen": "address for other nodes: `HOST[:PORT]`, where HOST may be an interface or a subnet; "
        "empty: the local address of connections to etcd, any port",
        "tls": "directory with `ca.pem`, `node.pem` and `node.key` (see `ckptfs certs`)",
        "insecure_loopback": "no TLS between nodes; only if all nodes are mounts of one user on this machine",
        "replicas": "replicas of each file on other nodes, unless a rule sets them; 0 to 16",
        "lease_s": "seconds without a heartbeat before a node is considered dead; 2 to 600"
        + _IN_JOBS,
        "directory_cache_s": (
            "seconds for which a node caches the entries of directories, and attributes for stat() after a listing; "
            "0 to 10"
        ),
        "compact_etcd": (
            "whether this node may compact the history of etcd, which affects all its users; see "
            "[a shared etcd](internals/cluster.md#a-shared-etcd)"
        ),
        "peer_mib_s": "bandwidth limit for copies to other nodes, in MiB/s; 0 (unlimited) to 1000000",
        "preemption_command": (
            "shell command that runs every few seconds. Exit status 0 means that the cloud provider is about to stop "
            "this machine: its files are then uploaded or copied to other nodes at once, while the mount stays usable"
        ),
    },
    "A cluster that runs its own etcd": {
        "new_cluster": "create a cluster with a token, or join that of the store again. The flag `--join` overrides it",
        "join": "join the cluster of the node at `HOST[:PORT]`. The flag `--new-cluster` overrides it",
        "token_file": "absolute path of the token for `join`; `new_cluster` writes it (default: in `state_dir`)",
        "token_ttl_s": "how long the token of `new_cluster` is valid (default: 24 hours); 0: until it is replaced",
        "state_dir": "directory for the node's keys and etcd's data (default: `/var/lib/ckptfs/NAME`; "
        "without root `~/.local/state/ckptfs/HOST/NAME`)",
        "port": "first of the node's four ports (default: 9470); 0: any free ones",
        "etcd_quota": (
            "size limit of etcd's database on this node: `8GiB`; at least 16 MiB. Empty: unchanged (`2GiB` at first). "
            "A new member takes that of the others if it is higher"
        ),
    },
    "Logs and metrics": {
        "metrics": (
            "address of `/metrics` for Prometheus: `HOST:PORT`. With port 0, or if another mount uses the port, "
            "ckptfs chooses a free one (see `ckptfs status --json`). Empty: no metrics"
        ),
        "log_format": "log format: `text` or `json`",
        "log_level": "lowest level to log: `debug`, `info`, `warning` or `error`",
    },
}
# The keys that `ckptfs config reload` can change; others need a remount.
RELOADABLE = frozenset(
    (
        "hang_timeout_s give_up_s stop_grace_s rules transfers full_wait_s read_timeout_s reserve "
        "umount_drain_s scrub_mib_s scrub_period_s replicas peer_mib_s preemption_command metrics log_format "
        "log_level settle_s compact_etcd trash_s"
    ).split()
)

_FORMS = {
    "name": (
        r"(?!\.\.?$)[A-Za-z0-9._-]{1,64}",
        "1-64 letters, digits, '.', '_' or '-', but not '.' or '..'",
    ),
    "mode": ("[0-7]{3,4}", "octal permissions, such as 1777, 2775 or 755"),
    "owner": (r"[^:\s]+(:[^:\s]+)?|:[^:\s]+", "USER, USER:GROUP or :GROUP"),
    "disk": ("/[^\0]*", "an absolute path"),
    "state_dir": ("/.*", "an absolute path"),
    "tls": ("/.*", "an absolute path, because `ckptfs restart` may run in another directory"),
}
_LIMITS = {
    "hang_timeout_s": (0.1, 86400),
    "give_up_s": (0.1, 86400),
    "stop_grace_s": (0.1, 86400),
    "trash_s": (0, 366 * 86400),
    "transfers": (1, 256),
    "full_wait_s": (0, 86400),
    "read_timeout_s": (1, 86400),
    "umount_drain_s": (0, 86400),
    "scrub_mib_s": (0, 100_000),
    "scrub_period_s": (1, 366 * 86400),
    "replicas": (0, 16),
    "lease_s": (2, 600),
    "directory_cache_s": (0, 10),
    "peer_mib_s": (0, 1_000_000),
    "token_ttl_s": (0, 1 << 40),
    "port": (0, 65532),
}


class Settings(msgspec.Struct, forbid_unknown_fields=True, frozen=True):
    """The settings of a mount."""

    size: str = DEFAULT_SIZE
    disk: str = ""
    disk_size: str = DEFAULT_DISK_SIZE
    name: str = ""
    mode: str = ""
    owner: str = ""
    read_only: bool = False
    noexec: bool = False
    settle_s: float = 60.0
    require_passthrough: bool = False
    force_plain: bool = False
    ignore_job_limits: bool = False
    first_save_fits: bool = False
    hang_timeout_s: float = 10.0
    give_up_s: float = 30.0
    stop_grace_s: float = 10.0

    durable: str = ""
    s3: dict[str, Any] = {}
    rules: list[Rule] = []
    trash_s: float = 86400.0
    part_size: str = "16MiB"
    transfers: int = 8
    full_wait_s: float = 60.0
    read_timeout_s: float = 60.0
    reserve: str = "5%"
    umount_drain_s: float = 300.0
    scrub_mib_s: float = 64.0
    scrub_period_s: float = 21600.0

    cluster: str = ""
    node: str = ""
    domain: dict[str, str] = {}
    listen: str = ""
    tls: str = ""
    insecure_loopback: bool = False
    replicas: int = 1
    lease_s: float = LEASE_S
    directory_cache_s: float = 1.0
    compact_etcd: bool = True
    peer_mib_s: float = 0.0
    preemption_command: str = ""

    new_cluster: bool = False
    join: str = ""
    token_file: str = ""
    token_ttl_s: float | None = None
    state_dir: str = ""
    port: int | None = None
    etcd_quota: str = ""

    metrics: str = f"127.0.0.1:{METRICS_PORT}"
    log_format: Literal["text", "json"] = "text"
    log_level: Literal["debug", "info", "warning", "error"] = "info"

    def __post_init__(self) -> None:
        if self.require_passthrough and self.force_plain:
            raise ConfigError(
                "require_passthrough and force_plain contradict each other: choose one"
            )
        for key, (form, wanted) in _FORMS.items():
            value = getattr(self, key)
            if value and not re.fullmatch(form, value):
                raise ConfigError(f"{key} {value!r}: must be {wanted}")
        for key, (least, most) in _LIMITS.items():
            value = getattr(self, key)
            if value is not None and not least <= value <= most:
                raise ConfigError(f"{key} = {value}: must be {least:g} to {most}")
        if not 0 < self.settle_s <= 86400:
            raise ConfigError(f"settle_s = {self.settle_s}: must be above 0 and at most 86400")
        parse_size(self.size, 1 << 40)
        self.disk_bytes(0)
        self.part_bytes()
        self.reserve_share()
        if self.durable:
            try:
                check_url(self.durable)
            except InvalidStoreOption as error:
                raise ConfigError(f"durable: {error}") from error
        known = S3Options.__struct_fields__
        for key in self.s3:
            if key not in known:
                raise ConfigError(f"[s3]: unknown key {key!r}; known keys: {', '.join(known)}")
        msgspec.convert(self.s3, S3Options)
        if self.cluster not in ("", AUTO):
            parse_cluster(self.cluster)
        check_node(self.node, self.domain)
        if self.listen:
            parse_listen(self.listen)
        self.join_address()
        self.etcd_quota_bytes()
        if self.token_file[:1] not in ("", "/"):  # the value may be the token itself
            raise ConfigError("token_file: must be the absolute path of a file")
        if self.metrics:
            parse_address(f"metrics {self.metrics!r}", self.metrics, METRICS_PORT, METRICS_FORM)

    def disk_bytes(self, free_bytes: int) -> int:
        """Returns how much to use of a disk with so much free space. Raises ConfigError."""
        return parse_size(self.disk_size, free_bytes, setting="disk_size", whole="its free space")

    def part_bytes(self) -> int:
        """Returns the size of a multipart-upload part. Raises ConfigError."""
        text = self.part_size
        part_bytes = parse_size(text, 0, setting="part_size", least_bytes=MIN_PART_BYTES)
        if part_bytes > MAX_PART_BYTES or text.strip().endswith("%"):
            raise ConfigError(f"part_size {text!r}: write 5MiB to 64MiB")
        return part_bytes

    @property
    def runs_etcd(self) -> bool:
        """Whether these settings, as a user gives them, ask for a cluster that runs its own etcd."""
        return self.cluster == AUTO or self.new_cluster or bool(self.join)

    def join_address(self) -> tuple[str, int] | None:
        """Returns host and port of `join`, or None. Raises ConfigError."""
        return parse_address("join", self.join, JOIN_PORT, _JOIN_FORM) if self.join else None

    def etcd_quota_bytes(self) -> int:
        """Returns `etcd_quota`; 0 if it is not set. Raises ConfigError."""
        text = self.etcd_quota
        size_bytes = parse_size(text, 0, setting="etcd_quota") if text else 0
        if text and not 0 < size_bytes <= MAX_ETCD_BYTES:
            raise ConfigError(f"etcd_quota {text!r}: write 16MiB to 100GiB")
        return size_bytes

    def check_complete(self) -> None:
        """Raises ConfigError if a mount cannot start because settings are missing or contradict each other."""
        self.check_consistent()
        for _, why in self.missing():
            raise ConfigError(why)

    def check_consistent(self) -> None:
        """Raises ConfigError if settings contradict each other."""
        if self.s3 and self.durable and not self.durable.startswith("s3:"):
            raise ConfigError(
                f"[s3] is set, but durable is {self.durable!r}: write s3://BUCKET/PREFIX"
            )
        if self.new_cluster and self.join:
            raise ConfigError("new_cluster and join contradict each other: choose one")
        if self.cluster == AUTO and (self.new_cluster or self.join):
            key = "join" if self.join else "new_cluster"
            raise ConfigError(f"{key} is for a cluster with tokens: remove it to use cluster auto")
        if self.tls and self.insecure_loopback:
            raise ConfigError("tls and insecure_loopback contradict each other: choose one")
        paths = [(number, rule.path) for number, rule in enumerate(self.rules, 1)]
        _check_order([each for each in paths if each[1].startswith("/")])
        _check_order([each for each in paths if not each[1].startswith("/")])
        self.deepest_mountpoint()

    # rules with absolute paths

    def deepest_mountpoint(self) -> str:
        """Returns the deepest directory that contains all absolute paths of rules; "" without such paths.

        The mountpoint must be this directory or above it. Raises ConfigError if no mount can contain all paths.
        """
        directories = [
            re.split(r"[^/]*[*?\[{]", rule.path)[0] for rule in self.rules if rule.path[0] == "/"
        ]
        deepest = os.path.commonpath(directories) if directories else ""
        if deepest == "/":
            raise ConfigError(
                f"rules: no mount contains all of {', '.join(directories)}: write the paths relative to the mount"
            )
        return deepest

    @property
    def store_directory(self) -> str:
        """The path of a directory store; otherwise empty."""
        is_directory = self.durable.startswith("file:")
        return self.durable.removeprefix("file://").rstrip("/") if is_directory else ""

    def at(self, mountpoint: str) -> Settings:
        """Makes the paths of rules relative to *mountpoint*.

        Raises ConfigError for a path outside of it, and for a rule that never applies.
        """
        rules = []
        for number, rule in enumerate(self.rules, 1):
            path = rule.path
            if path.startswith("/"):
                inside = path_below(mountpoint, path)
                if inside is None and self.store_directory:  # a job may see the mount there
                    inside = path_below(os.path.realpath(self.store_directory), path)
                if inside is None:
                    raise ConfigError(
                        f"rule {number}: path {path!r} is not below the mountpoint {mountpoint}: write it as "
                        f"{mountpoint}/..., or relative to the mount"
                    )
                path = f"/{inside}" if inside else "**"
            rules.append(msgspec.structs.replace(rule, path=path))
        _check_order([(number, rule.path) for number, rule in enumerate(rules, 1)])
        return msgspec.structs.replace(self, rules=rules)

    def missing(self) -> Iterator[tuple[str, str]]:
        """Yields (key, error) for missing settings that a mount needs. A file for several nodes can leave them out."""
        set_durable = "set durable (--durable s3://BUCKET/PREFIX)"
        set_cluster = "set cluster (--cluster auto, or --cluster etcds://HOST:PORT)"
        if self.disk_size != DEFAULT_DISK_SIZE and not self.disk:
            yield "disk", "disk_size is set, but disk is not: set disk (--disk DIR)"
        if self.cluster == AUTO:
            if not self.durable:
                yield "durable", f"cluster auto finds its nodes through the store: {set_durable}"
            return
        if self.join and not self.cluster:
            return  # the cluster has the rest
        for number, rule in enumerate(self.rules, 1):
            has_effect = self.cluster or self.new_cluster or rule.group or rule.on_loss == "fail"
            if not self.durable and (rule.needs_store or not has_effect):
                yield "durable", f"rule {number} needs a store: {set_durable}"
                break
        if self.s3 and not self.durable:
            yield "durable", f"[s3] is set, but durable is not: {set_durable}"
        if self.new_cluster and not self.cluster:
            return
        if not self.cluster:
            for number, rule in enumerate(self.rules, 1):
                if rule.needs_cluster:
                    yield "cluster", f"rule {number} needs a cluster: {set_cluster}"
            for field in ("node", "domain", "listen", "tls", "insecure_loopback"):
                if getattr(self, field):
                    yield "cluster", f"{field} needs a cluster: {set_cluster}"
            if self.replicas > 1:
                yield "cluster", f"replicas = {self.replicas} needs other nodes: {set_cluster}"
            return
        if not self.node:
            yield "node", "a cluster needs a name for this node: set node (--node NAME)"
        if wants_tls(self.cluster) and not self.tls:
            setting = f"cluster {self.cluster!r}"
            yield "tls", f"{setting}: etcd needs this node's certificate: set tls (--tls DIR)"
        if not self.tls and not self.insecure_loopback:
            text = (
                "nodes need certificates to identify each other: set tls to a directory with ca.pem, node.pem and "
                "node.key, or insecure_loopback if all nodes are on this machine"
            )
            yield "tls", text

    def root_attributes(self) -> dict[str, int]:
        """Returns attributes to set on the root directory, as fields of `fs.types.Change`. Raises ConfigError."""
        user, _, group = self.owner.partition(":")
        found = {"mode": int(self.mode, 8)} if self.mode else {}
        try:
            if user:
                found["uid"] = int(user) if user.isdecimal() else pwd.getpwnam(user).pw_uid
            if group:
                found["gid"] = int(group) if group.isdecimal() else grp.getgrnam(group).gr_gid
        except KeyError:
            raise ConfigError(f"owner {self.owner!r}: no such user or group on this node") from None
        if max(found.values(), default=0) > MAX_ID:
            raise ConfigError(f"owner {self.owner!r}: ids must be 0 to {MAX_ID}")
        return found

    def reserve_share(self) -> float:
        """Returns the share of the arena to keep free, 0 to 0.5. Raises ConfigError."""
        match = _PERCENT.fullmatch(self.reserve.strip())
        if match is None or float(match["number"]) > 50:
            raise ConfigError(f"reserve {self.reserve!r}: write 0% to 50% (of the RAM for files)")
        return float(match["number"]) / 100


def _check_order(paths: list[tuple[int, str]]) -> None:
    """Raises ConfigError if a rule never applies because an earlier one matches all of its files."""
    for (before, earlier), (after, later) in itertools.combinations(paths, 2):
        if covers(earlier, later):
            raise ConfigError(
                f"rule {after}: path {later!r} never applies, because rule {before} ({earlier!r}) comes first "
                "and matches the same files: move it up, or remove it"
            )


def path_below(mountpoint: str, path: str) -> str | None:
    """Makes an absolute path relative to a mountpoint, also through symlinks. None if it is outside."""
    parts = path.split("/")
    for end in range(2, len(parts) + 1):
        directory = "/".join(parts[:end])
        if directory == mountpoint or os.path.realpath(directory) == mountpoint:
            return "/".join(parts[end:])
    return None


def parse_size(
    text: str,
    whole_bytes: int,
    *,
    setting: str = "size",
    least_bytes: int = MIN_SIZE_BYTES,
    whole: str = "this node's RAM",
) -> int:
    """Parses "8GiB", "512M", "1073741824" or "50%" (of *whole_bytes*). Units are powers of 1024.

    Raises ConfigError about *setting*.
    """
    if match := _PERCENT.fullmatch(text.strip()):
        percent = float(match["number"])
        if not 0 < percent <= 100:
            raise ConfigError(f"{setting} {text!r}: must be more than 0% and at most 100%")
        return int(whole_bytes * percent / 100)
    match = _SIZE.fullmatch(text.strip())
    if match is None:
        raise ConfigError(
            f"{setting} {text!r}: write a size such as 8GiB, 512MiB or 50% (of {whole})"
        )
    size_bytes = int(float(match["number"]) * _UNITS[match["unit"].upper()])
    if size_bytes < least_bytes:
        raise ConfigError(f"{setting} {text!r}: must be at least {least_bytes >> 20}MiB")
    return size_bytes
