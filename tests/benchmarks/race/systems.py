"""The filesystems of the race. The rivals get a cache in RAM, and write back in the background if they can."""

import os
import re
import shutil
import subprocess
import tempfile
import time
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import click

from mount.system import isolated
from tests.benchmarks.race import measures
from tests.benchmarks.race.job import PIPES, TRAINER, Trainer
from tests.benchmarks.race.lab import AS_USER, NODES, Machine, wait_for_port
from tests.deploy.platforms.slurm import USER
from tests.support import harness
from tests.support.services.rgw import free_ports


class System:
    """One filesystem on a new bucket. *programs* must be installed. Without a *lab*, it has one node and no S3."""

    programs = ()
    metadata_server = ""  # the name of its process
    has_replicas = False
    loads = saves_small_files = loses_nodes = True  # whether it takes part in these measurements

    def __init__(self, lab):
        self.lab, self.bucket, self.machines = lab, lab and lab.rgw.new_bucket(), []
        self.writer = None  # the machine on which the job saves

    @classmethod
    def version(cls):
        text = subprocess.check_output([cls.programs[0], "--version"], text=True)
        return "version " + re.search(r"\d+(\.\d+)+", text)[0]

    def _machine(self):
        self.machines.append(Machine())
        return self.machines[-1]

    def start(self):
        """Starts the filesystem."""
        self.writer = self.add()

    def add(self):
        """Returns another machine, with a mount and empty caches."""
        return self._join(self._machine())

    def _join(self, machine):
        self.mount(machine)
        machine.run("ls", machine.path)
        return machine

    def spare(self):
        """Returns a mounted machine without a copy of the last save."""
        return self.add()

    def dismiss(self, spare):
        """Frees a machine that `spare` has returned."""
        self.machines.remove(spare)
        spare.close()

    def note_usage(self):
        """Is called before each save."""

    def is_durable(self, directory, sizes):
        """Returns whether the store has the files of a directory. *sizes*: by name, in the order of saving."""
        last = f"{directory}/{next(reversed(sizes))}"
        if not self.lab.sizes(self.bucket, last):
            return False  # a long listing would take the CPU from the uploads
        stored = self.lab.sizes(self.bucket, f"{directory}/")
        return all(stored.get(f"{directory}/{name}") == size for name, size in sizes.items())

    def is_safe(self, directory, sizes):
        """Returns whether the files survive the loss of the writer."""
        return self.is_durable(directory, sizes)

    def close(self):
        for machine in reversed(self.machines):
            machine.close()
        if self.lab:
            self.lab.free(self.bucket)


class Bare(System):
    """A directory in TMPDIR, like the one below `ckptfs run --over`."""

    def mount(self, machine):
        pass


class Shm(System):
    def mount(self, machine):
        machine.path = Path(tempfile.mkdtemp(dir="/dev/shm"))

    def close(self):
        for machine in self.machines:
            shutil.rmtree(machine.path)
        super().close()


class Ckptfs(System):
    """Three nodes. The job's node is not the first, so it does not publish."""

    options = ("--require-passthrough",)
    metadata_server = "etcd"
    has_replicas = True

    def start(self):
        self.add()
        others = self._machine(), self._machine()
        with ThreadPoolExecutor() as threads:
            list(threads.map(self._join, others))
        self.writer = others[-1]

    def spare(self):
        """One of the three nodes has got no replica."""
        growth = self._growth()
        return min(growth, key=growth.get)

    def dismiss(self, spare):
        """It stays one of the three nodes."""

    def _usage(self):
        others = (each for each in self.machines if each is not self.writer)
        return {each: shutil.disk_usage(*each.base.glob("run/*/arena")).used for each in others}

    def note_usage(self):
        self._usage_before, self._next_look_s = self._usage(), 0.0

    def _growth(self):
        return {each: used - self._usage_before[each] for each, used in self._usage().items()}

    def mount(self, machine):
        lab, name = self.lab, NODES[self.machines.index(machine)]
        machine.mount(
            *isolated.command("mount.cli.main"), "mount", machine.path, "--foreground", "--size", "4GiB",
            "--cluster", f"{lab.etcd.url}/{self.bucket}", "--node", name, "--tls", lab.certificates / name,
            "--durable", f"s3://{self.bucket}", "--s3-endpoint", lab.endpoint, *self.options,
            env=lab.env | {"AWS_CA_BUNDLE": str(lab.authority)},
        )  # fmt: skip

    def is_safe(self, directory, sizes):
        """Looks at the other arenas first: each question to the mount costs requests to etcd."""
        # a process waits for the keeper when it first looks into a directory
        # A node may also free older files meanwhile, so the mount is asked once a second anyway.
        grown = sum(max(0, growth) for growth in self._growth().values())
        if time.monotonic() < self._next_look_s and grown < sum(sizes.values()):
            return False
        self._next_look_s = time.monotonic() + 1
        # A directory has the state of its least safe file. A question for each file would add to the time.
        return self._state(self.writer.path / directory) in ("replicated", "durable")

    def _state(self, path):
        return os.getxattr(path, "user.ckptfs.state").decode()


class UserJob(Ckptfs):
    """`ckptfs run` without root, with a trainer as its command. One node alone uploads nothing."""

    command = *AS_USER, *isolated.command("mount.cli.main")
    user, options, has_library = USER, (), True
    loads = loses_nodes = False  # no new node joins it
    rules = '[[rules]]\npath = "**"\npersist = "never"\n'  # of one node

    def start(self):
        for _ in range(3 if self.lab else 1):
            self.writer = self._machine()
            self.mount(self.writer)
        if any(each.trainer.call("has_library") != self.has_library for each in self.machines):
            raise click.ClickException(
                f"the job is in another lane; see `ckptfs doctor`\n{self.writer.log()}"
            )

    def mount(self, machine):
        # like /dev/shm, without huge pages
        harness.mount_tmpfs(machine.base / "run", "size=8g,mode=700")
        for path in (machine.base, machine.base / "run", machine.path):
            os.chown(path, self.user, self.user)
        if lab := self.lab:
            rank = self.machines.index(machine)
            env = lab.env | {"AWS_CA_BUNDLE": str(lab.authority)}
            place = (
                "--nodes", 3, "--node-rank", rank, "--listen", "127.0.0.1",
                "--durable", f"s3://{self.bucket}", "--s3-endpoint", lab.endpoint,
                "--mountpoint", machine.path,
            )  # fmt: skip
        else:
            rules = machine.base / "rules.toml"
            rules.write_text(self.rules)
            env, place = {}, ("--over", machine.path, "--config", rules)
        words = "run", "--size", "4GiB", *place, *self.options, "--", *TRAINER
        process = machine.start(*self.command, *words, env=env, **PIPES)
        machine.trainer = Trainer(process, machine.log)

    def _state(self, path):
        return self.writer.trainer.call("state", path)


class UploadingJob(UserJob):
    rules = ""


class SmallPagesJob(UserJob):
    def start(self):
        super().start()
        assert not any(each.trainer.call("forbid_huge_pages") for each in self.machines)


class PlainJob(UserJob):
    options, has_library = ("--no-preload",), False


class RootJob(UserJob):
    command = isolated.command("mount.cli.main")
    user, options = 0, ("--require-passthrough",)


class CkptfsAlone(Ckptfs):
    options = ("--require-passthrough", "--replicas", "0")
    is_safe = System.is_safe
    has_replicas = loads = saves_small_files = loses_nodes = False


class Juicefs(System):
    """Its metadata are in Redis, without TLS and without persistence."""

    programs = ("juicefs", "redis-server")
    metadata_server = "redis"

    def start(self):
        server, (port,) = self._machine(), free_ports(1)
        server.start("redis-server", "--bind", "127.0.0.1", "--port", port, "--save", "")
        wait_for_port(port)
        self._metadata = f"redis://127.0.0.1:{port}/1"
        rgw = self.lab.rgw
        server.run(
            "juicefs", "--no-agent", "format", "--storage", "minio", "--trash-days", 0,
            "--bucket", f"{self.lab.endpoint}/{self.bucket}", "--access-key", rgw.access_key,
            "--secret-key", rgw.secret_key, self._metadata, "race", env=self.lab.env,
        )  # fmt: skip
        super().start()

    def mount(self, machine):
        machine.mount(
            "juicefs", "--no-agent", "mount", "--no-usage-report", "--no-syslog", "--backup-meta", 0,
            "--writeback", "--cache-large-write", "--cache-dir", machine.cache, "--buffer-size", 1024,
            "--max-fuse-io", "1M", "--metrics", "127.0.0.1:0", self._metadata, machine.path,
            env=self.lab.env,
        )  # fmt: skip

    def is_durable(self, directory, sizes):
        """A block stays in the staging directory until it is uploaded."""
        staging = self.writer.cache.glob("*/rawstaging")
        return not any(names for top in staging for _, _, names in os.walk(top))


class Rclone(System):
    programs = ("rclone",)

    def mount(self, machine):
        machine.mount(
            "rclone", "mount", f":s3:{self.bucket}", machine.path, "--s3-provider=Ceph", "--s3-env-auth",
            f"--s3-endpoint={self.lab.endpoint}", f"--cache-dir={machine.cache}", "--vfs-cache-mode=full",
            "--vfs-write-back=100ms", "--transfers=16", "--s3-chunk-size=16M", "--s3-upload-concurrency=8",
            "--s3-disable-checksum", "--ignore-checksum", "--s3-no-check-bucket", "--s3-no-head",
            "--use-server-modtime", "--vfs-fast-fingerprint", "--vfs-read-ahead=256M", env=self.lab.env,
        )  # fmt: skip


class S3fs(System):
    programs = ("s3fs",)
    saves_small_files = False  # that takes minutes

    def mount(self, machine):
        options = (
            f"url={self.lab.endpoint},use_path_request_style,use_cache={machine.cache},"
            "multipart_size=16,parallel_count=8,max_dirty_data=-1"
        )
        if b"libfuse.so.2" in subprocess.check_output(["ldd", shutil.which("s3fs")]):
            options += ",big_writes"  # always on with libfuse 3
        rgw = self.lab.rgw
        keys = {"AWSACCESSKEYID": rgw.access_key, "AWSSECRETACCESSKEY": rgw.secret_key}
        machine.mount(
            "s3fs", self.bucket, machine.path, "-f", "-o", options, env=self.lab.env | keys
        )


JOBS = {
    measures.USER: UserJob,
    "no huge pages": SmallPagesJob,
    "plain path": PlainJob,
    measures.ROOT: RootJob,
}
ON_ONE_NODE = JOBS | {"with uploads": UploadingJob, "/dev/shm": Shm, "bare directory": Bare}
IN_CLUSTER = JOBS | {
    "ckptfs": Ckptfs,
    "no replica": CkptfsAlone,
    "JuiceFS": Juicefs,
    "rclone": Rclone,
    "s3fs": S3fs,
}
SYSTEMS = ON_ONE_NODE | IN_CLUSTER
