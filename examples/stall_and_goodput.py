#!/usr/bin/env python3
"""Measures how long saving a checkpoint blocks training, with and without ckptfs, and draws a chart.

    python examples/stall_and_goodput.py /ckpt --baseline /var/tmp --png stall.png

A small training loop saves every few steps (write, fsync, rename), in turns to the mount and to the baseline directory.
The file `latest` declares each save, so its fsync need not wait for a copy once the save before is safe.
The times depend on this machine, so only their ratio is meaningful. The *stall* is the time for which a save blocks
training. The *goodput* is the share of the time that is spent on training. Before each save, to either target, the
script touches free memory: a virtual machine may otherwise have to get it from its host during the save.
"""

import argparse
import json
import os
import shutil
import statistics
import sys
import tempfile
import time
from pathlib import Path
from typing import NamedTuple

import matplotlib as mpl
import torch
from states import existing_directory, show

mpl.use("Agg")
import matplotlib.pyplot as plt

COLOURS = ("#0072b2", "#e69f00")  # distinguishable for colour-blind readers


class Measurement(NamedTuple):
    """The result for one target directory."""

    name: str
    stalls_s: list[float]
    training_s: float

    @property
    def goodput(self) -> float:
        return self.training_s / (self.training_s + sum(self.stalls_s))


def save(state: dict[str, torch.Tensor], path: Path) -> float:
    """Saves a checkpoint durably. Returns for how many seconds this blocked training."""
    begin = time.perf_counter()
    temporary = path.with_suffix(".tmp")
    with open(temporary, "wb") as file:
        torch.save(state, file)
        file.flush()
        os.fsync(file.fileno())
    os.replace(temporary, path)
    path.with_name("latest").write_text(path.name)  # declares the save
    return time.perf_counter() - begin


def train(steps: int, layer: torch.nn.Linear, inputs: torch.Tensor) -> float:
    """Runs some training steps. Returns how many seconds they took."""
    begin = time.perf_counter()
    for _ in range(steps):
        loss = layer(inputs).square().mean()
        layer.zero_grad()
        loss.backward()
    return time.perf_counter() - begin


def measure(targets: dict[str, Path], saves: int, every: int, size_mib: int) -> list[Measurement]:
    """Measures all targets in turns. The first save to each target does not count."""
    torch.manual_seed(0)
    layer = torch.nn.Linear(1024, 1024)
    inputs = torch.randn(64, 1024)
    state = {"weights": torch.randn(size_mib << 18)}  # 4 bytes each
    stalls: dict[str, list[float]] = {name: [] for name in targets}
    training = dict.fromkeys(targets, 0.0)
    for number in range(saves + 1):
        for name, directory in targets.items():
            trained_s = train(every, layer, inputs)
            torch.ones(2 * size_mib << 20, dtype=torch.uint8)  # touches memory, and frees it
            stall_s = save(state, directory / f"step_{number}.pt")
            if number:
                training[name] += trained_s
                stalls[name].append(stall_s)
                (directory / f"step_{number - 1}.pt").unlink()
    return [Measurement(name, stalls[name], training[name]) for name in targets]


def draw(measured: list[Measurement], path: Path, size_mib: int) -> None:
    """Draws the median stall of each target as a bar, and each save as a dot."""
    figure, axes = plt.subplots(figsize=(8, 2.6), layout="constrained")
    labels = []
    for place, (target, colour) in enumerate(zip(measured, COLOURS, strict=True)):
        median_s = statistics.median(target.stalls_s)
        axes.barh(place, median_s, height=0.6, color=colour)
        axes.plot(
            target.stalls_s,
            [place] * len(target.stalls_s),
            "o",
            color="black",
            markerfacecolor="white",
        )
        labels.append(f"{target.name}\n{median_s:.3g} s")
    axes.set_yticks(range(len(labels)), labels, fontsize=11)
    axes.set_title(f"How long training waits for a save of {size_mib} MiB (torch.save and fsync)")
    axes.set_xlabel("seconds; shorter is better. Bar: median. Dots: all saves.")
    axes.spines[["top", "right"]].set_visible(False)
    figure.savefig(path, dpi=120)


def main() -> None:
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawTextHelpFormatter
    )
    parser.add_argument("directory", type=existing_directory, help="directory on a ckptfs mount")
    parser.add_argument(
        "--baseline",
        type=existing_directory,
        default=Path("/var/tmp"),
        help="directory on the disk to compare with",
    )
    parser.add_argument("--saves", type=int, default=8, help="number of saves to measure")
    parser.add_argument("--every", type=int, default=50, help="training steps between saves")
    parser.add_argument("--size-mib", type=int, default=128, help="size of a checkpoint")
    parser.add_argument("--png", type=Path, default=Path("stall_and_goodput.png"))
    parser.add_argument("--json", action="store_true", help="print the time of each save as JSON")
    options = parser.parse_args()
    if min(options.saves, options.every, options.size_mib) < 1:
        parser.error("--saves, --every and --size-mib must be at least 1")
    run: Path = options.directory / "stall_and_goodput"
    run.mkdir(exist_ok=True)
    baseline = Path(tempfile.mkdtemp(prefix="stall-", dir=options.baseline))
    try:
        targets = {"disk": baseline, "ckptfs": run}
        measured = measure(targets, options.saves, options.every, options.size_mib)
    except OSError as error:
        sys.exit(f"{error.filename or options.directory}: {error.strerror}")
    finally:
        shutil.rmtree(baseline)
    draw(measured, options.png, options.size_mib)
    if options.json:
        samples = {target.name: target.stalls_s for target in reversed(measured)}
        row = {"name": "stall", "unit": "s", "more_is_better": False, "samples": samples}
        print(json.dumps({"rows": [row]}))
        return
    for each in measured:
        median_ms = statistics.median(each.stalls_s) * 1000
        worst_ms = max(each.stalls_s) * 1000
        print(
            f"{each.name}: stall median {median_ms:.0f} ms, worst {worst_ms:.0f} ms; goodput {each.goodput:.0%}"
        )
    without, with_it = (statistics.median(each.stalls_s) for each in measured)
    print(f"the median stall is {without / with_it:.1f} times as long without ckptfs")
    print(f"chart: {options.png}")
    show(run)


if __name__ == "__main__":
    main()
