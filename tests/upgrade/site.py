"""Mounts with their bucket, directory store and keys in etcd, all of which can be recorded and restored."""

import contextlib
import hashlib
import io
import json
import lzma
import os
import shutil
import stat
import subprocess
import tempfile
import uuid
from pathlib import Path

import msgspec
import trio
from boto3.s3.transfer import TransferConfig

from mount.system import arena
from mount.system.run_dir import RunDir
from replicator.cluster.etcd import Etcd, Txn
from replicator.cluster.schema import prefix_of
from tests.support import harness
from tests.support.harness import Mount
from tests.upgrade.files import user_xattrs

RECORDINGS = Path(__file__).with_name("releases")
RELEASES = sorted(path.name for path in RECORDINGS.iterdir())
PART_BYTES = 5 << 20


class ReleaseMount(Mount):
    """A mount whose *prefix* is the whole command of an installation; without one, this checkout."""

    def _start_command(self, args, out, err):
        if not self.prefix:
            return super()._start_command(args, out, err)
        env = self.env | {"PYTHONPATH": ""}
        return subprocess.Popen([*self.prefix, *args], env=env, cwd="/", stdout=out, stderr=err)

    def run(self, command: str, *options: str, path: str = "", check: bool = True):
        """Runs a command for a path in this mount."""
        return self.cli(*command.split(), str(self.path / path), *options, check=check)

    def json(self, command: str):
        return json.loads(self.run(command, "--json").stdout)

    @property
    def index(self) -> Path:
        return self.run_dir / self.name / "index/index.sqlite"

    @property
    def copy(self) -> Path:
        """The copy on the disk, as docs/internals/formats.md names it."""
        folder = hashlib.sha256(bytes(self.run_dir)).hexdigest()[:8]
        return Path(self.env["CKPTFS_UNSAVED_DIR"], folder, self.name)

    @contextlib.contextmanager
    def full_ram(self):
        """Makes large files begin on the local disk."""
        directory = self.index.parents[1] / "arena"
        with tempfile.TemporaryFile(dir=directory) as ballast:
            os.posix_fallocate(ballast.fileno(), 0, shutil.disk_usage(directory).free - (4 << 20))
            yield


class Site:
    """*name* is that of the bucket and of the cluster. *command*: of the installation for new mounts."""

    def __init__(self, rgw, etcd, directory: Path, command: tuple[str, ...] = ()) -> None:
        self.rgw, self.etcd, self.directory, self.command = rgw, etcd, directory, command
        self.mounts: dict[str, ReleaseMount] = {}
        self.settings = ""
        self.endpoint = rgw.endpoint_url
        self.store = directory / "store"
        self.store.mkdir()
        self.name = f"site-{uuid.uuid4().hex[:8]}"
        rgw.owner.create_bucket(Bucket=self.name)

    def node(self, name: str) -> ReleaseMount:
        if name not in self.mounts:
            lane = "plain" if harness.why_no_passthrough() else "passthrough"
            self.mounts[name] = ReleaseMount.prepare(lane, self.rgw.credentials_env())
            self.mounts[name].prefix = self.command
        return self.mounts[name]

    def mount(self, name: str, *kinds: str) -> ReleaseMount:
        """Mounts a node. *kinds*: any of "s3", "directory", "disk", "cluster" and "take-over"."""
        config = self.directory / f"{name}.toml"
        s3 = f'[s3]\nendpoint_url = "{self.endpoint}"\naddressing_style = "path"\n'
        config.write_text(f'part_size = "{PART_BYTES}"\n{self.settings}{s3 * ("s3" in kinds)}')
        cluster = f"{self.etcd.url}/{self.name}"
        options = {
            "s3": ("--durable", f"s3://{self.name}/ckpt"),
            "directory": ("--durable", f"file://{self.store}"),
            "disk": ("--disk", str(self.directory / ("disk" if name == "a" else f"disk-{name}"))),
            "cluster": ("--cluster", cluster, "--node", name, "--insecure-loopback"),
            "take-over": ("--take-over",),
        }
        words = [word for kind in kinds for word in options[kind]]
        self.node(name).mount(extra_args=["--config", str(config), *words])
        return self.node(name)

    def client(self) -> Etcd:
        return Etcd(self.etcd.endpoints, prefix_of(self.name), give_up_s=30)

    def keys(self) -> dict[bytes, bytes]:
        """Returns the cluster's keys in etcd."""
        return {kv.key: kv.value for kv in trio.run(self.client().get_range, b"_", b"{")[0]}

    def txn(self, txn: Txn) -> int:
        """Executes a transaction, and returns etcd's revision."""
        return trio.run(self.client().txn, txn).revision

    def _object_keys(self) -> list[str]:
        listing = self.rgw.owner.list_objects_v2(Bucket=self.name)
        return [entry["Key"] for entry in listing.get("Contents", [])]

    def record(self, path: Path) -> None:
        """Writes all data to a file. No mount may run."""
        objects = {}
        for key in self._object_keys():
            answer = self.rgw.owner.get_object(Bucket=self.name, Key=key)
            objects[key] = answer["Body"].read(), answer["Metadata"], "-" in answer["ETag"]
        recording = {
            "name": self.name,
            "objects": objects,
            "store": _read_files(self.store, "**/*"),
            "disk": _read_files(self.directory, "disk", "disk/**/*"),
            "etcd": self.keys(),
            "revision": self.txn(Txn()),
            "arenas": {
                name: _read_files(mount.index.parents[1], "arena/**/*", "index/index.sqlite*")
                for name, mount in self.mounts.items()
                if mount.index.exists()
            },
            "copies": {
                name: _read_files(mount.copy, "**/*")
                for name, mount in self.mounts.items()
                if mount.copy.exists()
            },
        }
        path.write_bytes(lzma.compress(msgspec.msgpack.encode(recording)))

    def restore(self, release: str | Path, scenario: str) -> None:
        """Restores a recording."""
        recording = read_recording(release, scenario)
        self.name, s3 = recording["name"], self.rgw.owner
        s3.create_bucket(Bucket=self.name)
        for key in self._object_keys():
            s3.delete_object(Bucket=self.name, Key=key)
        for key, (body, metadata, has_parts) in recording["objects"].items():
            # the same parts give the same ETag
            config = TransferConfig(1 if has_parts else 1 << 30, multipart_chunksize=PART_BYTES)
            s3.upload_fileobj(
                io.BytesIO(body), self.name, key, {"Metadata": metadata}, Config=config
            )
        _write_files(self.store, recording["store"])
        _write_files(self.directory, recording.get("disk", []))
        # with a lower revision, nodes would conclude that etcd has lost data
        while recording["etcd"] and self.txn(Txn().put(b"_", b"")) < recording["revision"]:
            pass
        self.set_keys(recording["etcd"])
        for name, files in recording["arenas"].items():
            run = RunDir(self.node(name).name, self.node(name).run_dir)
            run.make()
            arena.mount(run.path, 1 << 30)
            _write_files(run.path, files)
        for name, files in recording.get("copies", {}).items():
            if name not in recording["arenas"]:
                self.node(name).copy.mkdir(mode=0o700, parents=True)
                _write_files(self.node(name).copy, files)

    def set_keys(self, keys: dict[bytes, bytes]) -> None:
        """Replaces the cluster's keys in etcd."""
        self.txn(Txn().delete(b"_", b"{"))
        for start in range(0, len(keys), 100):
            txn = Txn()
            for key in list(keys)[start : start + 100]:
                txn.put(key, keys[key])
            self.txn(txn)

    def close(self) -> None:
        for mount in self.mounts.values():
            mount.abort()
            mount.close()


def read_recording(release: str | Path, scenario: str) -> dict:
    data = lzma.decompress((RECORDINGS / release / f"{scenario}.xz").read_bytes())
    return msgspec.msgpack.decode(data)


def _read_files(top: Path, *patterns: str) -> list[tuple]:
    rows = []
    for path in sorted(path for pattern in patterns for path in top.glob(pattern)):
        status, data = path.lstat(), b""
        if path.is_symlink():
            data = os.readlink(bytes(path))
        elif path.is_file():
            data = path.read_bytes()
        attributes = status.st_mode, (status.st_uid, status.st_gid), status.st_mtime_ns
        rows.append((bytes(path.relative_to(top)), data, user_xattrs(path), *attributes))
    return rows


def _write_files(top: Path, rows: list[tuple]) -> None:
    for name, data, xattrs, mode, owner, mtime_ns in rows:
        path = top / os.fsdecode(name)
        if stat.S_ISLNK(mode):
            os.symlink(data, path)
        else:
            path.mkdir(exist_ok=True) if stat.S_ISDIR(mode) else path.write_bytes(data)
            path.chmod(stat.S_IMODE(mode))
        for key, value in xattrs.items():
            os.setxattr(path, key, value)
        os.chown(path, *owner, follow_symlinks=False)
        os.utime(path, ns=(mtime_ns, mtime_ns), follow_symlinks=False)
