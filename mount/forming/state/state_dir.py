"""The state directory of a node, which survives a reboot.

    node.json       name, address and settings of the node; written last, so it marks a complete directory
    tls/            ca.pem, node.pem, node.key, the addresses of etcd; ca.key if the node has been a member or a spare
    etcd/ etcd.log  only while the node is a member
    token.new       the first token, until the mount has succeeded and it is in the file that the user has chosen
    token lock recover

Invariants:
- Only its owner can enter it. Files are replaced atomically, and are private from their first byte.
- One process at a time holds the lock: the agent, or a command while the node is not mounted.
- `discard` deletes only the names above.
"""

import contextlib
import fcntl
import hashlib
import os
import shutil
import socket
import tempfile
from collections.abc import Iterable, Iterator
from pathlib import Path
from typing import Any, NamedTuple

import msgspec

from fs import presence
from fs.errors import CkptfsError
from fs.storage.owner import Generation
from mount.config.settings import JOIN_PORT
from mount.forming.state.tokens import TokenRecord
from mount.system.exit_status import EXIT_BUSY
from replicator.cluster.transport.tls import CA, KEY

STATE_FORMAT = 1
CA_KEY = "ca.key"
DEFAULT_PORT = JOIN_PORT
PORT_COUNT = 4
_NAMES = "node.json tls etcd etcd.log etcd.old token token.new recover lock".split()


class StateInUse(CkptfsError):
    """Another process has locked a state directory."""

    exit_status = EXIT_BUSY


class Address(NamedTuple):
    """The host of a node and the first of its ports, on which it answers nodes that join."""

    host: str
    port: int

    def __str__(self) -> str:
        return self._with_port(self.port)

    def _with_port(self, port: int) -> str:
        return f"[{self.host}]:{port}" if ":" in self.host else f"{self.host}:{port}"

    @property
    def endpoint(self) -> tuple[str, int]:
        """Host and port for the clients of its etcd member."""
        return self.host, self.port + 1

    @property
    def peer_endpoint(self) -> tuple[str, int]:
        """Host and port for the other members of etcd."""
        return self.host, self.port + 2

    @property
    def etcd_clients(self) -> str:
        return self._with_port(self.port + 1)

    @property
    def etcd_peers(self) -> str:
        return self._with_port(self.port + 2)

    @property
    def files(self) -> str:
        return self._with_port(self.port + 3)


class NodeConfig(msgspec.Struct, frozen=True):
    """The contents of node.json.

    *shared*: the settings that this node got from the cluster, and gives to nodes that join. *member_id*: of its etcd
    member; 0: none. *first_token*: set on the first node, until etcd has started and stored it. *contact*: the
    address of --join. *quota_bytes*: of its etcd member; 0: etcd's default.
    *is_auto*: it admits nodes through the store.

    Only in a cluster that heals itself, and once the node knows them: its *cluster_id*, its *store*, and the
    *generation* of etcd to which this node's member and endpoints belong. *may_be_old*: the machine has booted, perhaps
    from an image, and has not compared this state with the store yet.
    """

    node: str
    address: Address
    shared: dict[str, Any]
    member_id: int = 0
    first_token: TokenRecord | None = None
    contact: Address | None = None
    quota_bytes: int = 0
    format: int = STATE_FORMAT
    is_auto: bool = False
    cluster_id: str = ""
    store: str = ""
    generation: Generation = Generation()
    may_be_old: bool = False


class _StateFormat(msgspec.Struct):
    """The field of node.json that every release can read."""

    format: int = STATE_FORMAT


class StateDir:
    """The state directory at the absolute *path*."""

    def __init__(self, path: Path) -> None:
        self.path = path
        self.tls = path / "tls"
        self.etcd_data = path / "etcd"
        self.etcd_log = path / "etcd.log"
        self.token = path / "token"
        self.new_token = path / "token.new"
        self.recovery_request = path / "recover"
        self._config = path / "node.json"

    @classmethod
    def of_mount(cls, name: str, chosen: Path | None) -> StateDir:
        """Returns the *chosen* directory, or the default for the mount called *name*."""
        if chosen is not None:
            return cls(Path(os.path.realpath(chosen.expanduser())))
        if os.getuid() == 0:
            return cls(Path("/var/lib/ckptfs", name))
        # several nodes may share the home directory
        return cls(Path.home() / ".local/state/ckptfs" / socket.gethostname() / name)

    def make(self) -> None:
        """Creates it. Raises CkptfsError if it has another owner or unrelated files."""
        self.path.mkdir(mode=0o700, parents=True, exist_ok=True)
        names = set(os.listdir(self.path))
        if self.path.stat().st_uid != os.getuid() or (names and "lock" not in names):
            raise CkptfsError(
                f"{self.path}: belongs to another user, or contains other files; choose another --state-dir"
            )
        self.path.chmod(0o700)
        (self.path / "lock").touch(mode=0o600)  # first, because it marks the directory as ours
        self.tls.mkdir(mode=0o700, exist_ok=True)

    @contextlib.contextmanager
    def locked(self) -> Iterator[None]:
        """Holds the lock. Raises StateInUse."""
        with open(self.path / "lock", "rb+") as lock:
            try:
                fcntl.flock(lock, fcntl.LOCK_EX | fcntl.LOCK_NB)
            except BlockingIOError:
                raise StateInUse(
                    f"{self.path}: in use by a mounted node; unmount it, or choose another --state-dir"
                ) from None
            yield

    def is_enrolled(self) -> bool:
        """Returns whether it belongs to a node of a cluster."""
        return presence.exists(self._config)

    def config(self) -> NodeConfig:
        """Reads node.json. Raises CkptfsError."""
        try:
            data = self._config.read_bytes()
            if (version := msgspec.json.decode(data, type=_StateFormat).format) > STATE_FORMAT:
                raise CkptfsError(
                    f"{self._config}: has format {version}, which is too new; install the release that wrote it"
                )
            return msgspec.json.decode(data, type=NodeConfig)
        except (OSError, msgspec.DecodeError) as error:
            raise CkptfsError(
                f"{self._config}: cannot be read: {error}; remove {self.path}, and join again"
            ) from None

    def save(self, config: NodeConfig) -> None:
        write_private(self._config, msgspec.json.encode(config).decode())

    def update(self, **changes: Any) -> None:
        self.save(msgspec.structs.replace(self.config(), **changes))

    def deliver_token(self, path: Path) -> None:
        """Moves the first token to *path*, unless that is done. Raises CkptfsError."""
        with contextlib.suppress(FileNotFoundError):  # the command and the agent both try
            write_private(path, self.new_token.read_text())
            self.new_token.unlink()

    def node_id(self) -> str:
        """Returns a name for this node that a replacement with its name and address does not have."""
        return hashlib.sha256((self.tls / KEY).read_bytes()).hexdigest()[:16]

    def authority(self) -> str:
        """Returns the fingerprint of the cluster's CA certificate."""
        from mount.forming.state.certificates import fingerprint  # slow to import

        return fingerprint((self.tls / CA).read_text())

    def is_voter(self) -> bool:
        """Returns whether this node has the database of a member that votes, as far as it knows."""
        from replicator.cluster.etcd import read_endpoints  # slow to import

        config = self.config()
        is_member = bool(config.member_id) and self.has_etcd_data()
        return is_member and config.address.endpoint in read_endpoints(self.tls)

    def has_etcd_data(self) -> bool:
        return presence.is_dir(self.etcd_data / "member/wal")

    def end_of_log(self) -> int:
        """Returns the index of the last entry that its member has; 0 if it has none. Raises OSError."""
        from mount.forming.state.raft_log import RaftLog  # slow to import

        with contextlib.suppress(ValueError):
            return RaftLog(self.etcd_data).position[1]
        return 0

    def has_etcd_snapshot(self) -> bool:
        """Returns whether etcd has a snapshot, and has made the database of a received one its own."""
        snapshots = self.etcd_data / "member/snap"
        return any(snapshots.glob("*.snap")) and not any(snapshots.glob("*.snap.db"))

    def erase_etcd_data(self) -> None:
        """Deletes the data of a member that is outdated, or that its cluster has removed."""
        # first, so that a part of it is not taken for a copy
        self.update(member_id=0, may_be_old=False)
        _remove([self.etcd_data])

    def forget(self) -> None:
        """Leaves the node's cluster. The caller has the lock."""
        _remove(self.path / name for name in _NAMES if name != "lock")
        self.tls.mkdir(mode=0o700)

    def discard(self) -> None:
        """Deletes the node's keys and data, and the directory if it is empty then. Raises StateInUse."""
        with contextlib.suppress(FileNotFoundError), self.locked():
            _remove(self.path / name for name in _NAMES)
        with contextlib.suppress(OSError):
            self.path.rmdir()


def write_private(path: Path, text: str, *, dry_run: bool = False) -> None:
    """Replaces a file that only its owner may read. *dry_run*: only check that this works. Raises CkptfsError."""
    if presence.exists(path) and not presence.is_file(path):
        raise CkptfsError(f"cannot write {path}: not a regular file; choose another path")
    try:
        fd, temporary = tempfile.mkstemp(prefix=f".{path.name}-", dir=path.parent)
        try:
            with open(fd, "w") as file:
                file.write(text)
                file.flush()
                os.fsync(fd)
            if dry_run:
                os.unlink(temporary)
            else:
                os.replace(temporary, path)
        except BaseException:
            os.unlink(temporary)
            raise
    except OSError as error:
        raise CkptfsError(f"cannot write {path}: {error.strerror}") from None


def _remove(paths: Iterable[Path]) -> None:
    for path in paths:
        if presence.is_dir(path):
            shutil.rmtree(path)
        else:
            path.unlink(missing_ok=True)
