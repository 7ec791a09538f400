"""A job without torch whose two ranks save on two nodes: job.py LAYOUT DIR0 DIR1 SAVES [resume].

It knows nothing of ckptfs, and resumes as simple scripts do, without a fallback. Every file holds its step and the
attempt that wrote it, so that a mixture of two saves shows. Prints "saving N", "saved N" and "loaded N".
"""

import contextlib
import io
import os
import pickle
import re
import shutil
import sys
import time
import zipfile
from pathlib import Path
from typing import NamedTuple

FILE_BYTES, PIECES = 512 << 10, 4
PIECE_S, STEP_S = 0.01, 0.15
MIXTURE = "mixture of saves"


class Layout(NamedTuple):
    """*names*: of each rank's file, with {n} for the step and {r} for the rank. *staged*: written as NAME.tmp."""

    names: str
    keep: int = 1
    pointer: str = ""
    staged: bool = False

    def files(self, step: int) -> list[str]:
        return list(dict.fromkeys(self.names.format(n=step, r=rank) for rank in (0, 1)))


LAYOUTS = {
    "keep-1": Layout("step_{n}/rank_{r}.pt"),
    "tracker": Layout("global_step{n}/rank_{r}.pt", keep=2, pointer="text"),
    "symlink": Layout("step_{n}/rank_{r}.pt", pointer="symlink"),
    "rank-directories": Layout("rank_{r}/step_{n}.pt", keep=2),
    "side-by-side": Layout("step_{n}-rank{r}.pt", staged=True),
    "last-in-place": Layout("last.ckpt"),
    "last-renamed": Layout("last.ckpt", staged=True),
    "several-in-place": Layout("optim_{r}.pt"),
}


def contents(step: int) -> bytes:
    """Returns an archive like that of torch.save."""
    data = io.BytesIO()
    with zipfile.ZipFile(data, "w") as archive:
        archive.writestr("save/data.pkl", pickle.dumps((step, os.getpid()), 2))
        archive.writestr("save/data/0", os.urandom(FILE_BYTES))
    return data.getvalue()


def numbered(run: Path) -> dict[Path, int]:
    paths = [*run.glob("*step*"), *run.glob("rank_*/step*")]
    return {path: step_in(path.name) for path in paths if path.suffix != ".tmp"}


def step_in(name: str) -> int:
    return int(re.findall(r"\d+", name)[0])


def save(layout: Layout, runs: list[Path], step: int) -> None:
    paths = [run / name for run, name in zip(runs, layout.files(step), strict=False)]
    data, suffix = contents(step), ".tmp" * layout.staged
    with contextlib.ExitStack() as stack:
        files = []
        for path in paths:
            path.parent.mkdir(exist_ok=True)
            files.append(stack.enter_context(open(f"{path}{suffix}", "wb")))
        for path, file in zip(paths, files, strict=True):
            for piece in range(PIECES):
                file.write(data[len(data) * piece // PIECES : len(data) * (piece + 1) // PIECES])
                time.sleep(PIECE_S)
            file.close()
            if layout.staged:
                os.replace(file.name, path)
    if layout.pointer == "text":
        (runs[0] / "latest").write_text(paths[0].parent.name)
    elif layout.pointer:
        link = runs[0] / f"latest.{os.getpid()}.tmp"
        link.symlink_to(paths[0].parent.name)
        link.replace(runs[0] / "latest")


def rotate(layout: Layout, run: Path, step: int) -> None:
    for path, number in numbered(run).items():
        if number <= step - layout.keep:
            (shutil.rmtree if path.is_dir() else os.unlink)(path)


def load(layout: Layout, runs: list[Path]) -> int:
    """Returns the step of the newest checkpoint, after reading all of it."""
    pointer = runs[0] / "latest"
    if layout.pointer:
        step = step_in(pointer.read_text() if layout.pointer == "text" else os.readlink(pointer))
    else:
        step = max(numbered(runs[0]).values(), default=0)
    saves = set()
    for run, name in zip(runs, layout.files(step), strict=False):
        with zipfile.ZipFile(io.BytesIO((run / name).read_bytes())) as archive:
            archive.read("save/data/0")  # checks the CRC
            saves.add(pickle.loads(archive.read("save/data.pkl")))
    if len(saves) > 1 or step not in (0, min(saves)[0]):
        raise SystemExit(f"{MIXTURE}: {sorted(saves)}")
    return min(saves)[0]


def main() -> None:
    layout, runs, saves = LAYOUTS[sys.argv[1]], list(map(Path, sys.argv[2:4])), int(sys.argv[4])
    runs[0].mkdir(exist_ok=True)
    with open(runs[0] / "train.log", "a") as log:

        def report(event: str, step: int) -> None:
            for file in (sys.stdout, log):
                print(f"{event} {step}", file=file, flush=True)

        first = load(layout, runs) if sys.argv[5:] == ["resume"] else 0
        report("loaded", first)
        for step in range(first + 1, first + saves + 1):
            time.sleep(STEP_S)
            report("saving", step)
            save(layout, runs, step)
            report("saved", step)
            rotate(layout, runs[0], step)


if __name__ == "__main__":
    main()
