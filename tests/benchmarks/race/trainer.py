"""The job of the race: trainer.py MIB FILES. Reads lines "ACTION DIRECTORY", and answers each with two times.

Each load is compared with the saved values after its time has ended.
"""

import sys
import time
from pathlib import Path

import torch

LAYERS, SMALL_BYTES = 32, 16 << 10


def main() -> None:
    torch.set_num_threads(1)
    elements = (int(sys.argv[1]) << 20) // LAYERS // 4
    state = {f"layer{number}": torch.rand(elements) for number in range(LAYERS)}
    small = torch.rand(SMALL_BYTES // 4).numpy().tobytes()
    print("ready", flush=True)
    for line in sys.stdin:
        action, name = line.split()
        directory, loaded = Path(name), state
        began_s = time.monotonic()
        if action == "load":
            loaded = torch.load(directory / "model.pt", weights_only=True)
        elif action == "save":
            directory.mkdir()
            torch.save(state, directory / "model.pt")
        else:
            directory.mkdir()
            for number in range(int(sys.argv[2])):
                (directory / f"{number}.dat").write_bytes(small)
        ended_s = time.monotonic()
        if action == "load" and not all(torch.equal(state[key], loaded[key]) for key in state):
            sys.exit(f"{directory}: the loaded values differ from the saved ones")
        del loaded
        print(began_s, ended_s, flush=True)


if __name__ == "__main__":
    main()
