#!/usr/bin/env python3
"""A tiny training loop that can be killed at any time, and then resumes from its newest checkpoint.

    python examples/train.py /ckpt/run --steps 200 --every 10

Every few steps it writes a checkpoint to a temporary file, syncs it and renames it into place, so that a file named
step-*.pt is always complete. Then it removes old checkpoints. After a restart, it loads the newest checkpoint with the
state of the optimizer and of the random generator, so the final loss is the same as without an interruption.

With --in-place it saves under the final name at once, as many scripts do. A crash during a save then leaves a newest
checkpoint that cannot be loaded.

The code is the same for every filesystem.
"""

import argparse
import os
import time
from pathlib import Path
from typing import Any

import torch

BATCH_SIZE = 64
FEATURES = 32


def make_model(width: int) -> tuple[torch.nn.Module, torch.optim.Optimizer]:
    torch.manual_seed(0)
    model = torch.nn.Sequential(
        torch.nn.Linear(FEATURES, width),
        torch.nn.GELU(),
        torch.nn.Dropout(0.1),
        torch.nn.Linear(width, 1),
    )
    return model, torch.optim.AdamW(model.parameters(), lr=3e-3)


def make_batch() -> tuple[torch.Tensor, torch.Tensor]:
    """Returns random data from the global generator, whose state is part of each checkpoint."""
    inputs = torch.randn(BATCH_SIZE, FEATURES)
    return inputs, inputs.sin().sum(dim=1, keepdim=True)


def save(directory: Path, step: int, state: dict[str, Any], *, in_place: bool = False) -> Path:
    """Writes a checkpoint (atomically, unless *in_place*), and returns its path."""
    path = directory / f"step-{step:06d}.pt"
    if in_place:
        torch.save(state, path)
        return path
    temporary = path.with_suffix(".pt.tmp")
    with open(temporary, "wb") as file:
        torch.save(state, file)
        file.flush()
        os.fsync(file.fileno())
    os.replace(temporary, path)
    descriptor = os.open(directory, os.O_RDONLY)
    try:
        os.fsync(descriptor)  # makes the new name durable, too
    finally:
        os.close(descriptor)
    return path


def find_checkpoints(directory: Path) -> list[Path]:
    """Returns all complete checkpoints, oldest first."""
    return sorted(directory.glob("step-*.pt"))


def remove_old(directory: Path, keep: int) -> None:
    """Removes old checkpoints, and unfinished ones of killed runs."""
    for path in [*find_checkpoints(directory)[:-keep], *directory.glob("step-*.pt.tmp")]:
        path.unlink()


def train(
    directory: Path,
    steps: int,
    every: int,
    keep: int,
    width: int,
    pause_s: float,
    *,
    in_place: bool = False,
) -> float:
    """Trains until step *steps*, from the newest checkpoint if there is one. Returns the last loss."""
    directory.mkdir(parents=True, exist_ok=True)
    model, optimizer = make_model(width)
    step, loss_value = 0, float("nan")
    if found := find_checkpoints(directory):
        saved = torch.load(found[-1], weights_only=True, mmap=True)
        model.load_state_dict(saved["model"])
        optimizer.load_state_dict(saved["optimizer"])
        torch.set_rng_state(saved["rng"].clone())
        step, loss_value = saved["step"], saved["loss"]
        print(f"resumed from {found[-1].name}: step {step}, loss {loss_value:.6f}", flush=True)
    else:
        print(f"starting anew in {directory}", flush=True)

    while step < steps:
        inputs, wanted = make_batch()
        loss = torch.nn.functional.mse_loss(model(inputs), wanted)
        optimizer.zero_grad()
        loss.backward()
        optimizer.step()
        step, loss_value = step + 1, loss.item()
        if step % every == 0 or step == steps:
            state = {
                "model": model.state_dict(),
                "optimizer": optimizer.state_dict(),
                "rng": torch.get_rng_state(),
                "step": step,
                "loss": loss_value,
            }
            begin = time.perf_counter()
            path = save(directory, step, state, in_place=in_place)
            took_s = time.perf_counter() - begin
            size_mb = path.stat().st_size / 1e6
            print(
                f"step {step}: loss {loss_value:.6f}, "
                f"saved {path.name} ({size_mb:.1f} MB in {took_s * 1000:.0f} ms)",
                flush=True,
            )
            remove_old(directory, keep)
        if pause_s:
            time.sleep(pause_s)
    return loss_value


def main() -> None:
    parser = argparse.ArgumentParser(
        description="A tiny training loop that can be killed at any time."
    )
    parser.add_argument("directory", type=Path, help="directory for the checkpoints")
    parser.add_argument("--steps", type=int, default=200)
    parser.add_argument("--every", type=int, default=10, help="steps between checkpoints")
    parser.add_argument("--keep", type=int, default=3, help="number of checkpoints to keep")
    parser.add_argument("--width", type=int, default=1024, help="size of the model")
    parser.add_argument(
        "--pause-s", type=float, default=0.0, help="seconds to sleep after each step"
    )
    parser.add_argument("--in-place", action="store_true", help="save without a temporary file")
    options = parser.parse_args()
    if options.every < 1 or options.keep < 1:
        parser.error("--every and --keep must be at least 1")
    loss = train(
        options.directory,
        options.steps,
        options.every,
        options.keep,
        options.width,
        options.pause_s,
        in_place=options.in_place,
    )
    print(f"done: step {options.steps}, loss {loss!r}")


if __name__ == "__main__":
    main()
