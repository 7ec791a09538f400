"""Times what users call: the commands, the Python functions, the gateway, and everyday tools. Needs root.

The bucket has Amazon's timing. In the cluster, one node writes, and another one reads and asks. The control is a
directory store in /dev/shm without a mount. Each sample has new files, and includes the start of its program.
"""

import contextlib
import itertools
import json
import shlex
import sys
import time
import urllib.request
from collections import defaultdict
from concurrent.futures import ThreadPoolExecutor
from typing import NamedTuple

import click

from fs.storage.base import HIDDEN
from mount.bench.report import BenchReport, Row, describe_machine
from mount.console.output import json_option
from tests.benchmarks.like_amazon.site import CKPTFS, AmazonSite
from tests.benchmarks.like_amazon.traffic import depth
from tests.benchmarks.race.lab import Machine, wait_for_port
from tests.benchmarks.rows import run_and_print
from tests.fs.checkpoints.test_checkpoint_formats import archive
from tests.mount.gateway.test_hyperpod import meta, metadata

ONE, CLUSTER, CONTROL, NO_MOUNT = "one mount", "cluster", "/dev/shm", "no mount"
PARTS = "files", "gateway", "bucket"
GIT = "git -c user.name=a -c user.email=a@b -C"


class Call(NamedTuple):
    """A shell command. It runs in a new directory, whose checkpoints are in `run`. $SOURCE has a copy of these."""

    name: str
    script: str = ""
    writes: bool = False
    needs_mount: bool = False


def command(words, *, needs_mount=True, writes=False):
    name = " ".join(word for word in words.split() if word[0] == "-" or word.isalpha())
    return Call(f"ckptfs {name}".replace(" run", ""), f"ckptfs {words}", writes, needs_mount)


def function(call, *, needs_mount=True):
    script = f"""{sys.executable} -c 'import ckptfs; ckptfs.{call}("run")'"""
    return Call(f"ckptfs.{call}()", script, needs_mount=needs_mount)


CALLS = (
    Call("cp -r", "cp -r $SOURCE run", writes=True),
    Call("then, until durable", "ckptfs wait run", writes=True, needs_mount=True),
    Call("du", "du -s run"),
    Call("find", "find run -name '*.pt' -size +0"),
    *(command(f"{name} run", needs_mount=False) for name in ("latest", "ls", "status", "verify")),
    *(function(name, needs_mount=False) for name in ("latest", "checkpoints")),
    *map(function, ("wait", "persist")),
    *(command(f"{name} run") for name in ("wait", "persist", "unsaved", "report", "policy")),
    command("rollback --dry-run run/step_1"),
    Call("tar -c", "tar -c run | cat"),
    *(command(f"{name} run") for name in ("scrub", "evict -r", "prefetch")),
    Call("ckptfs status MOUNT", "ckptfs status $MOUNT", needs_mount=True),
    command("top --once $MOUNT"),
    Call("rm -rf", "rm -rf run", writes=True),
    Call("rsync -a", "rsync -a $SOURCE/ synced", writes=True),
    Call("tar -x", "mkdir code && tar -xf $SOURCE.tar -C code", writes=True),
    Call("git add and commit", f"git init -q code; {GIT} code add .; {GIT} code commit -m a", True),
    Call("git status", "git -C code status"),
)
ONLY_ON = {
    ONE: [command("logs $MOUNT")],
    CLUSTER: [command("nodes $MOUNT"), command("whatif --lose all run")],
}


class Target(NamedTuple):
    name: str
    writer: Machine
    reader: Machine


class Times:
    """Runs shell commands, and keeps their times by row and target."""

    def __init__(self, progress):
        self.samples = defaultdict(lambda: defaultdict(list))
        self.progress = progress

    @contextlib.contextmanager
    def taking(self, row, target):
        began_s = time.perf_counter()
        yield
        self.samples[row][target].append(taken_s := time.perf_counter() - began_s)
        self.progress(f"{target}: {row}: {taken_s:.2f} s")

    def run(self, row, target, node, script, **variables):
        with self.taking(row, target):
            shell(node, script, **variables)


def shell(node, script, directory="", **variables):
    script = f'ckptfs() {{ {shlex.join(CKPTFS)} "$@"; }}; cd {node.path / directory}; {script}'
    env = {name: str(value) for name, value in variables.items()} | {"MOUNT": str(node.path)}
    assert node.start("bash", "-ec", script, env=env).wait() == 0, f"{script}\n{node.log()}"


def write_run(run, files):
    """Writes two checkpoints. The files differ, or git would store only one."""
    for number in range(files):
        (step := run / f"step_{number % 2 + 1}").mkdir(parents=True, exist_ok=True)
        data = archive()
        (step / f"rank_{number // 2}.pt").write_bytes(data[:10] + number.to_bytes(4) + data[14:])


def machine(stack):
    return stack.enter_context(contextlib.closing(Machine()))


def mount_script(site, prefix):
    store = f"--durable s3://bucket/{prefix} --s3-endpoint {site.bucket.url(False)}"
    return f"cd /; ckptfs mount $MOUNT --size 4GiB --metrics '' {store}"


def start_targets(stack, site):
    control, single = machine(stack), machine(stack)
    control.path = control.cache
    (control.path / HIDDEN).mkdir()
    shell(single, mount_script(site, "one"))
    writer, reader = stack.enter_context(site.cluster("cluster", 2))
    return [
        Target(ONE, single, single),
        Target(CLUSTER, writer, reader),
        Target(CONTROL, control, control),
    ]


def time_files(times, targets, source, files, directory, without):
    for name, writer, reader in targets:
        (writer.path / directory).mkdir()
        calls = [*CALLS[:2], *ONLY_ON.get(name, ()), *CALLS[2:]]
        for call in (one for one in calls if not one.name.startswith(without)):
            if name != CONTROL or not call.needs_mount:
                node, row = writer if call.writes else reader, f"{files:,} files: {call.name}"
                times.run(row, name, node, call.script, directory=directory, SOURCE=source)
        if name != CONTROL:
            shell(writer, "ckptfs wait .", directory)


def time_gateway(times, target, ranks, namespace, ports):
    """One gateway saves a step, and a new one is asked for it, as after the replacement of a node."""
    opener = urllib.request.build_opener(urllib.request.ProxyHandler({}))

    def serve(node):
        listen = f"127.0.0.1:{(port := next(ports))}"
        node.start(*CKPTFS, "gateway", "hyperpod", node.path, "--listen", listen)
        wait_for_port(port)

        def ask(path, body=None):
            url = f"http://{listen}/v1/cp/checkpoints/{namespace}/{path}"
            with opener.open(urllib.request.Request(url, body, meta(body or b""))) as answer:
                return answer.read()

        return ask

    save, load = serve(target.writer), serve(target.reader)
    with times.taking(f"gateway, {ranks:,} ranks: save, 16 at once", target.name):
        with ThreadPoolExecutor(16) as threads:
            list(threads.map(lambda rank: save(f"{rank}/1", b"data"), range(ranks)))
        save(f"{ranks}/1", metadata(ranks))
    if target.name != CONTROL:
        shell(target.writer, f"ckptfs wait {namespace}")
    for row in ("/latest", "/latest again"):
        with times.taking(f"gateway, {ranks:,} ranks: {row}", target.name):
            assert json.loads(load("latest")) == [1]
    with times.taking(f"gateway, {ranks:,} ranks: load one shard", target.name):
        assert load("0/1") == b"data"


def time_bucket(times, site, source, objects, rounds, with_cluster):
    """Returns the depths of the requests of `latest`."""
    row, depths = f"{objects:,} objects in other runs:", []
    with contextlib.ExitStack() as stack:
        shell(node := machine(stack), mount_script(site, "large"))
        shell(node, f"cp -r {source} run; cd /; ckptfs umount $MOUNT --discard")
        keys = (f"large/run_{n // 1000}/step_{n // 100 % 10}/rank_{n % 100}.pt" for n in range(objects))  # fmt: skip
        site.bucket.fill(list(keys))
        for _ in range(rounds):
            for name in ("latest", "ls", "status", "verify"):
                began_s = time.monotonic()
                script, url = f"ckptfs {name} s3://bucket/large/run", site.bucket.url(False)
                times.run(f"{row} ckptfs {name}", NO_MOUNT, node, script, AWS_ENDPOINT_URL=url)
                if name == "latest":
                    depths.append(depth(site.bucket.log_since(began_s), time.monotonic()))
            times.run(f"{row} ckptfs mount", ONE, node, mount_script(site, "large"))
            for name in ("latest", "ls", "status", "verify"):
                times.run(f"{row} ckptfs {name}", ONE, node, f"ckptfs {name} run")
            times.run(f"{row} ckptfs restart", ONE, node, "cd /; ckptfs restart $MOUNT")
            times.run(f"{row} ckptfs umount", ONE, node, "cd /; ckptfs umount $MOUNT --discard")
        if with_cluster:
            with times.taking(f"{row} ckptfs mount", CLUSTER):
                node, _ = stack.enter_context(site.cluster("large", 2))
            for name in ("latest", "ls", "status", "verify"):
                times.run(f"{row} ckptfs {name}", CLUSTER, node, f"ckptfs {name} run")
    return depths


@click.command(help=__doc__)
@click.option(
    "--whole", is_flag=True, help="10,000 files, all rounds, and a cluster on the bucket."
)
@click.option("--files", type=int, help="Of the larger run.  [default: 500]")
@click.option("--ranks", default=1024, show_default=True, help="Of the gateway's job.")
@click.option("--objects", default=100_000, show_default=True)
@click.option("--rounds", default=3, show_default=True, help="Without --whole, of the short rows.")
@click.option("--only", "parts", type=click.Choice(PARTS), multiple=True, default=PARTS)
@click.option("--without", multiple=True, help="The calls on files whose names begin with this.")
@json_option
def main(whole, files, ranks, objects, rounds, parts, without, as_json):
    files, long_rounds = files or (10_000 if whole else 500), rounds if whole else 1

    def measure(progress):
        times, ports, rows = Times(progress), itertools.count(9200), []
        with contextlib.ExitStack() as stack:
            site = AmazonSite(stack, transfers=128)
            site.bucket.set_slowdown(1)
            sources = {count: (home := machine(stack)).cache / "run" for count in (10, files)}
            for count, source in sources.items():
                write_run(source, count)
                shell(home, f"tar -cf {source}.tar -C {source} .")
            with contextlib.ExitStack() as mounts:
                targets = start_targets(mounts, site) if set(parts) - {"bucket"} else []
                for count, repeats in ((10, rounds), (files, long_rounds)) * ("files" in parts):
                    for number in range(repeats):
                        directory = f"of{count}_{'x' * number}"
                        time_files(times, targets, sources[count], count, directory, without)
                for number, target in itertools.product(range(long_rounds), targets):
                    if "gateway" in parts:
                        time_gateway(times, target, ranks, f"job{'x' * number}", ports)
            if "bucket" in parts:
                depths = time_bucket(times, site, sources[10], objects, rounds, whole)
                rows = [Row("requests in a row, of that latest", "", False, {NO_MOUNT: depths})]
        timed = [Row(name, "s", False, dict(samples)) for name, samples in times.samples.items()]
        return BenchReport(describe_machine(), {}, [*timed, *rows], [])

    run_and_print(measure, as_json)


if __name__ == "__main__":
    main()
