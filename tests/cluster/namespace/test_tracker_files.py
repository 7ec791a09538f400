"""Tracker files, which name the newest checkpoint: one node replaces them while others read them."""

import threading
import time
from collections.abc import Callable
from pathlib import Path

import pytest

from tests.cluster.conftest import NodeMaker
from tests.support.tiers import by_tier


def replace(path: Path, text: str) -> None:
    """Writes a new file and renames it, like most frameworks."""
    new = path.with_suffix(".tmp")
    new.write_text(text)
    new.rename(path)


def rewrite(path: Path, text: str) -> None:
    """Writes in place, like DeepSpeed 0.17 and Megatron."""
    path.write_text(text)


# many rounds, because reads and replacements overlap only by chance
@pytest.mark.parametrize(
    ("save", "times"),
    [(replace, by_tier(80, 1000)), (rewrite, by_tier(40, 250))],
    ids=["replace", "rewrite"],
)
def test_tracker_file_is_readable_while_it_is_replaced(
    nodes: NodeMaker, save: Callable[[Path, str], None], times: int
) -> None:
    one, two, three = (nodes.add(name) for name in "abc")
    save(one.path / "latest", "step-0")
    over = threading.Event()
    errors: list[str] = []
    seen: dict[str, list[int]] = {"b": [0], "c": [0]}

    def poll(name: str, path: Path) -> None:
        while not over.is_set():
            time.sleep(0.002)
            try:
                text = path.read_text()
            except OSError as error:
                errors.append(f"{name}: {error}")
                continue
            step = int(text.removeprefix("step-")) if text else seen[name][-1]
            if step < seen[name][-1]:
                errors.append(f"{name}: {step} after {seen[name][-1]}")
            seen[name].append(step)

    readers = [
        threading.Thread(target=poll, args=(name, mount.path / "latest"))
        for name, mount in (("b", two), ("c", three))
    ]
    for reader in readers:
        reader.start()
    try:
        last = 0
        while last < times or (not errors and any(len({*steps}) <= 10 for steps in seen.values())):
            last += 1
            save(one.path / "latest", f"step-{last}")
    finally:
        over.set()
        for reader in readers:
            reader.join()
    assert errors == []
    assert (two.path / "latest").read_text() == f"step-{last}"
    for step in range(last + 1, last + 21):
        with open(two.path / "latest") as opened:
            save(one.path / "latest", f"step-{step}")
            assert opened.read() in (f"step-{step - 1}", f"step-{step}")
