"""Measures torch.save and torch.load: a script for any Python that has torch.

It imports nothing from ckptfs. It prints the seconds of both by target as JSON.
"""

import ctypes
import json
import os
import random
import sys
import time
from typing import Any


def make_state_dict(size_bytes: int) -> dict[str, Any]:
    """Makes a state dict of about that size, with a matrix and a bias for each layer."""
    import torch  # type: ignore[import-not-found, unused-ignore]

    layer_bytes = 4 * (1024 * 4096 + 4096)
    layers = max(1, size_bytes // layer_bytes)
    width = max(1, size_bytes // layers // 4 // 1025)
    state = {}
    for number in range(layers):
        state[f"layers.{number}.weight"] = torch.randn(1024, width)
        state[f"layers.{number}.bias"] = torch.randn(width)
    return state


def main() -> None:
    """Runs the measurements described by the JSON argument."""
    import torch

    arguments = json.loads(sys.argv[1])
    rng = random.Random(arguments["seed"])
    state = make_state_dict(arguments["size_bytes"])
    return_free_memory = getattr(ctypes.CDLL(None), "malloc_trim", int)  # only glibc has it
    labels = list(arguments["directories"])
    saves: dict[str, list[float]] = {label: [] for label in labels}
    loads: dict[str, list[float]] = {label: [] for label in labels}
    for number in range(arguments["rounds"] + 1):
        for label in rng.sample(labels, len(labels)):
            path = os.path.join(arguments["directories"][label], "model.pt")
            start_s = time.perf_counter()
            torch.save(state, path)
            saved_s = time.perf_counter()
            # A new job loads into new memory. Otherwise chance decides whether malloc has kept that of the last load.
            return_free_memory(0)
            loading_s = time.perf_counter()
            loaded = torch.load(path)
            loaded_s = time.perf_counter()
            if len(loaded) != len(state):
                sys.exit(f"{path}: loaded {len(loaded)} of {len(state)} tensors")
            del loaded
            os.unlink(path)
            if number:  # the first round warms up
                saves[label].append(saved_s - start_s)
                loads[label].append(loaded_s - loading_s)
    print(json.dumps({"torch.save": saves, "torch.load": loads}))


if __name__ == "__main__":
    main()
