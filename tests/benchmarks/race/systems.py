"""The filesystems of the race. The rivals get a cache in RAM, and write back in the background if they can."""

import os
import re
import shutil
import subprocess

from mount.system import isolated
from tests.benchmarks.race.lab import NODES, Machine, wait_for_port
from tests.support.services.rgw import free_ports


class System:
    """One filesystem on a new bucket. *programs* must be installed."""

    programs = ()
    saves_small_files = loses_nodes = True  # whether it takes part in these measurements

    def __init__(self, lab):
        self.lab, self.bucket, self.machines = lab, lab.rgw.new_bucket(), []

    @classmethod
    def version(cls):
        text = subprocess.check_output([cls.programs[0], "--version"], text=True)
        return "version " + re.search(r"\d+(\.\d+)+", text)[0]

    def _machine(self):
        self.machines.append(Machine())
        return self.machines[-1]

    def start(self):
        """Starts the filesystem. Returns the machine on which the job saves."""
        return self.add()

    def add(self):
        """Returns another machine, with a mount and empty caches."""
        machine = self._machine()
        self.mount(machine)
        return machine

    def is_durable(self, machine, directory, sizes):
        """Returns whether the store has the files of a directory. *sizes*: by name, in the order of saving."""
        last = f"{directory}/{next(reversed(sizes))}"
        if not self.lab.sizes(self.bucket, last):
            return False  # a long listing would take the CPU from the uploads
        stored = self.lab.sizes(self.bucket, f"{directory}/")
        return all(stored.get(f"{directory}/{name}") == size for name, size in sizes.items())

    def is_safe(self, machine, directory, sizes):
        """Returns whether the files survive the loss of the machine."""
        return self.is_durable(machine, directory, sizes)

    def close(self):
        for machine in reversed(self.machines):
            machine.close()
        self.lab.free(self.bucket)


class Ckptfs(System):
    """Three nodes. The job's node joins last, so it does not publish."""

    options = ("--require-passthrough",)

    def start(self):
        self.add()
        self.add()
        return self.add()

    def mount(self, machine):
        lab, name = self.lab, NODES[len(self.machines) - 1]
        machine.mount(
            *isolated.command("mount.cli.main"), "mount", machine.path, "--foreground", "--size", "4GiB",
            "--cluster", f"{lab.etcd.url}/{self.bucket}", "--node", name, "--tls", lab.certificates / name,
            "--durable", f"s3://{self.bucket}", "--s3-endpoint", lab.endpoint, *self.options,
            env=lab.env | {"AWS_CA_BUNDLE": str(lab.authority)},
        )  # fmt: skip

    def is_safe(self, machine, directory, sizes):
        """Looks at the other arenas first: each question to the mount costs requests to etcd."""
        others = (each for each in self.machines if each is not machine)
        arenas = (arena for each in others for arena in each.base.glob("run/*/arena"))
        if sum(shutil.disk_usage(arena).used for arena in arenas) < sum(sizes.values()):
            return False
        paths = (machine.path / directory / name for name in sizes)
        states = {os.getxattr(path, "user.ckptfs.state") for path in paths}
        return states <= {b"replicated", b"durable"}


class CkptfsPlain(Ckptfs):
    options = ("--force-plain",)


class CkptfsAlone(Ckptfs):
    options = ("--require-passthrough", "--replicas", "0")
    is_safe = System.is_safe
    loses_nodes = False


class Juicefs(System):
    """Its metadata are in Redis, without TLS and without persistence."""

    programs = ("juicefs", "redis-server")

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
        return self.add()

    def mount(self, machine):
        machine.mount(
            "juicefs", "--no-agent", "mount", "--no-usage-report", "--no-syslog", "--backup-meta", 0,
            "--writeback", "--cache-large-write", "--cache-dir", machine.cache, "--buffer-size", 1024,
            "--max-fuse-io", "1M", "--metrics", "127.0.0.1:0", self._metadata, machine.path,
            env=self.lab.env,
        )  # fmt: skip

    def is_durable(self, machine, directory, sizes):
        """A block stays in the staging directory until it is uploaded."""
        staging = machine.cache.glob("*/rawstaging")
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
            "multipart_size=16,parallel_count=8,max_dirty_data=-1,big_writes"
        )
        rgw = self.lab.rgw
        keys = {"AWSACCESSKEYID": rgw.access_key, "AWSSECRETACCESSKEY": rgw.secret_key}
        machine.mount(
            "s3fs", self.bucket, machine.path, "-f", "-o", options, env=self.lab.env | keys
        )


SYSTEMS = {
    "ckptfs": Ckptfs,
    "plain lane": CkptfsPlain,
    "no replica": CkptfsAlone,
    "JuiceFS": Juicefs,
    "rclone": Rclone,
    "s3fs": S3fs,
}
