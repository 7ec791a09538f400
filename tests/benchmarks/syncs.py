"""Measures what fsync, moves and deletions cost, beside the previous release, in turns. Needs root.

Each version has a single mount and a cluster of two, both with a bucket. A save counts from its second round on.
"""

import contextlib
import itertools
import os
import shutil
import statistics
import subprocess
import sys
import time
from collections import defaultdict

import click
import torch
import torch.distributed.checkpoint as dcp
from transformers import GPT2Config, GPT2LMHeadModel, Trainer, TrainerCallback, TrainingArguments

from mount.bench.report import Row
from mount.console.output import json_option
from tests.benchmarks.race.lab import Lab
from tests.benchmarks.rows import print_rows
from tests.support import harness
from tests.upgrade.installing import PREVIOUS, code_of

CONTENTS, SYNCS, LONG_AGO_S = os.urandom(4096), 30, 1e9


def seconds_of(call, *arguments, **options):
    began_s = time.monotonic()
    call(*arguments, **options)
    return time.monotonic() - began_s


def sync_s(paths):
    """Returns the median time of an fsync after a write to each of *paths*."""
    samples = []
    for path in paths:
        with path.open("ab", 0) as file:
            file.write(CONTENTS)
            samples.append(seconds_of(os.fsync, file))
    return statistics.median(samples)


class Saves(TrainerCallback):
    def on_step_end(self, *arguments, **options):
        self.began_s = time.monotonic()

    def on_save(self, *arguments, **options):
        self.stall_s = time.monotonic() - self.began_s


def trainer_s(directory):
    """Returns the stall of the second save of a Trainer."""
    config = GPT2Config(vocab_size=4096, n_positions=32, n_embd=256, n_layer=4, n_head=1)
    tokens, saves = torch.arange(8), Saves()
    arguments = TrainingArguments(
        output_dir=directory, max_steps=10, save_steps=5, use_cpu=True, disable_tqdm=True
    )
    data = [{"input_ids": tokens, "labels": tokens}] * 80
    with contextlib.redirect_stdout(sys.stderr):
        Trainer(GPT2LMHeadModel(config), arguments, train_dataset=data, callbacks=[saves]).train()
    return saves.stall_s


def make_work(files):
    """Returns the measurements. Each gets its own directory, the number of the round, and the mount."""
    source, state = harness.session_base() / "tree", {"weights": torch.rand(16 << 20)}
    source.mkdir()
    for path in (source / f"{number}.txt" for number in range(files)):
        path.write_bytes(CONTENTS)
        os.utime(path, (LONG_AGO_S, LONG_AGO_S))
    subprocess.check_call(["tar", "cf", f"{source}.tar", "-C", source, "."])

    def copy_s(home, *command):
        home.mkdir()
        return seconds_of(subprocess.check_call, command, cwd=home)

    def removal_s(home, mount):
        copy_s(home, "cp", "-r", source, ".")
        mount.cli("wait", str(home))
        return seconds_of(subprocess.check_call, ["rm", "-rf", home])

    # The names of the copies must not look like a series.
    return {
        "fsync of a new file": lambda at, n, _: sync_s(at / f"{n}-{k}.txt" for k in range(SYNCS)),
        "fsync of an appended line": lambda at, n, _: sync_s([at / "lines.txt"] * SYNCS),
        "tar x": lambda at, n, _: copy_s(at / ("x" * (n + 1)), "tar", "xf", f"{source}.tar"),
        "cp -a": lambda at, n, _: copy_s(at / ("x" * (n + 1)), "cp", "-a", source, "."),
        "rm -rf": lambda at, n, mount: removal_s(at / ("x" * (n + 1)), mount),
        "torch.save": lambda at, n, _: seconds_of(torch.save, state, at / f"step_{n}.pt"),
        "dcp.save": lambda at, n, _: seconds_of(dcp.save, state, checkpoint_id=at / f"step_{n}"),
        "a save of the Trainer": lambda at, n, _: trainer_s(at / ("x" * (n + 1))),
    }


def start_site(stack, lab, commit, nodes):
    """Returns the last of some nodes with a new bucket. Without *nodes*, it is a single mount."""
    bucket = lab.rgw.new_bucket()
    for name in nodes or [""]:
        options = "--durable", f"s3://{bucket}", "--s3-endpoint", lab.endpoint
        if name:
            options += "--cluster", f"{lab.etcd.url}/{bucket}", "--node", name
            options += "--tls", str(lab.certificates / name)
        mount = harness.Mount.start(
            "2GiB", extra_args=options, prefix=("env", f"PYTHONPATH={code_of(commit)}"),
            env=lab.env | {"AWS_CA_BUNDLE": str(lab.authority)},
        )  # fmt: skip
        stack.enter_context(contextlib.closing(mount))
    return mount


@click.command(help=__doc__)
@click.option("--files", default=1000, show_default=True, help="for tar, cp and rm")
@click.option("--rounds", default=5, show_default=True)
@click.option("--only", multiple=True, default=[""], help="the rows that begin with this")
@json_option
def main(as_json, files, rounds, only):
    rows = defaultdict(lambda: defaultdict(list))
    versions = {"this version": None, "previous release": PREVIOUS}
    with contextlib.ExitStack() as stack:
        stack.callback(harness.close_all)
        lab = Lab(stack)
        work = {name: one for name, one in make_work(files).items() if name.startswith(only)}
        for site, nodes in (("cluster", "ab"), ("single mount", "")):
            with contextlib.ExitStack() as mounts:
                turns = [
                    (key, start_site(mounts, lab, one, nodes)) for key, one in versions.items()
                ]
                for (name, measure), number in itertools.product(work.items(), range(rounds + 1)):
                    for label, mount in turns:
                        (home := mount.path / name.replace(" ", "-")).mkdir(exist_ok=True)
                        took_s = measure(home, number, mount)
                        mount.cli("wait", str(home))
                        rows[f"{site}: {name}"][label] += [1e3 * took_s] * bool(number)
                        if number == rounds:  # a full Ceph stops answering
                            shutil.rmtree(home)
                            mount.cli("wait", str(mount.path))
                    turns.reverse()
    print_rows([Row(name, "ms", False, dict(each)) for name, each in rows.items()], as_json)


if __name__ == "__main__":
    main()
