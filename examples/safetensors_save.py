#!/usr/bin/env python3
"""Saves safetensors in two shards with an index, and loads them by mapping the files into memory.

    ckptfs run --over ./run -- python examples/safetensors_save.py run

`ckptfs verify --from durable` and `ckptfs latest` read the index, and notice if a shard is missing.
"""

import argparse
import json
import sys
from pathlib import Path

import torch
from safetensors import safe_open
from safetensors.torch import save_file
from states import existing_directory, show


def main() -> None:
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawTextHelpFormatter
    )
    parser.add_argument("directory", type=existing_directory, help="directory on a ckptfs mount")
    run: Path = parser.parse_args().directory / "safetensors_save" / "step_1"
    run.mkdir(parents=True, exist_ok=True)

    torch.manual_seed(0)
    weights = {f"layer.{number}.weight": torch.randn(256, 256) for number in range(8)}
    shards = {
        "model-00001-of-00002.safetensors": list(weights)[:4],
        "model-00002-of-00002.safetensors": list(weights)[4:],
    }
    for name, tensors in shards.items():
        save_file({tensor: weights[tensor] for tensor in tensors}, run / name)
    weight_map = {tensor: name for name, tensors in shards.items() for tensor in tensors}
    # Written last, so that all shards exist when the index exists.
    (run / "model.safetensors.index.json").write_text(json.dumps({"weight_map": weight_map}))

    for name, tensors in shards.items():
        with safe_open(run / name, framework="pt") as file:
            for tensor in tensors:
                if not torch.equal(file.get_tensor(tensor), weights[tensor]):
                    sys.exit(f"{run / name}: the loaded {tensor} differs from the saved one")
    print(f"saved and loaded {len(weights)} tensors correctly in {run}")
    show(run)


if __name__ == "__main__":
    main()
