#!/usr/bin/env python3
"""Uses plain torch.save and torch.load.

    ckptfs run --over ./run -- python examples/torch_plain.py run

The code that saves and loads is the same for every filesystem.
"""

import argparse
import os
import sys
from pathlib import Path

import torch
from states import existing_directory, show


def main() -> None:
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawTextHelpFormatter
    )
    parser.add_argument("directory", type=existing_directory, help="directory on a ckptfs mount")
    run: Path = parser.parse_args().directory / "torch_plain"
    run.mkdir(exist_ok=True)

    torch.manual_seed(0)
    model = torch.nn.Sequential(
        torch.nn.Linear(256, 1024), torch.nn.GELU(), torch.nn.Linear(1024, 256)
    )
    optimizer = torch.optim.AdamW(model.parameters())
    model(torch.randn(32, 256)).square().mean().backward()
    optimizer.step()

    # Saved under a temporary name first, so that a file named *.pt is always a complete checkpoint.
    path = run / "step_1.pt"
    torch.save({"model": model.state_dict(), "optimizer": optimizer.state_dict()}, f"{path}.tmp")
    os.replace(f"{path}.tmp", path)

    saved = torch.load(path, weights_only=True)
    same = all(
        torch.equal(saved["model"][name], value) for name, value in model.state_dict().items()
    )
    if not same:
        sys.exit(f"{path}: the loaded weights differ from the saved ones")
    print(f"saved and loaded {path} correctly")
    show(run)


if __name__ == "__main__":
    main()
