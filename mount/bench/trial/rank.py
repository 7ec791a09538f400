"""The command that `ckptfs bench` gives to `ckptfs run`. It answers each line "ORDER STEP" with a line of JSON."""

import json
import os
import shutil
import signal
import sys
from collections.abc import Callable
from pathlib import Path
from typing import Any

from fs.errors import CkptfsError
from mount.bench.trial.shard import MARKER, BenchShard, drop_page_cache
from mount.protocol.calls import ask_about, ask_worker
from mount.protocol.requests import EvictRequest, StatusRequest, WaitRequest
from mount.system import preload, run_dir

WAIT_S, TROUBLE_S = 2.0, 15.0


def _status(directory: Path) -> Any:
    return ask_worker(run_dir.find_by_path(str(directory))[0], StatusRequest()).status


def _describe(directory: Path) -> dict[str, object]:
    """Raises NoSuchMount if `ckptfs run` has left its command the bare directory."""
    status, state = _status(directory), run_dir.find_by_path(str(directory))[0].supervisor()
    return {
        "lane": "direct" if preload.ARENA_VARIABLE in os.environ else state.lane if state else "",
        "room_bytes": status["arena"]["size_bytes"],
        "replicas": status["cluster"]["replicas"] if status["cluster"] else 0,
    }


def _is_stored(directory: Path, path: Path) -> bool:
    """Waits for a short time. Raises CkptfsError if waiting will not help."""
    answer = ask_about(str(path), WaitRequest(timeout_s=WAIT_S))
    if answer.skipped_count:
        raise CkptfsError("a rule excludes the checkpoint from the upload; unset CKPTFS_CONFIG")
    if answer.timed_out:
        troubles = (_status(directory)["durable"] or {}).get("troubles", [])
        for trouble in answer.progress.troubles if answer.progress else troubles:
            if trouble["permanent"] or trouble["age_s"] > TROUBLE_S:
                raise CkptfsError(f"the upload fails: {trouble['reason']}")
    return not answer.timed_out


def _evict(shard: Path) -> bool:
    """Returns whether this node has none of the checkpoint in RAM any more, not even as a replica."""
    drop_page_cache(shard)
    return not ask_about(str(shard.parent), EvictRequest(recursive=True)).kept


def main() -> None:
    signal.signal(signal.SIGTERM, lambda *_: sys.exit(0))
    directory = Path(os.environ["CKPTFS_DIR"])
    shard = BenchShard(directory, int(sys.argv[1]), int(sys.argv[2]))
    orders: dict[str, Callable[[int], object]] = {
        "describe": lambda _: _describe(directory),
        "save": shard.save,
        "sync": shard.sync,
        "commit": lambda step: shard.path(step).with_name(MARKER).write_text(f"{step}\n"),
        "load": shard.load,
        "is_stored": lambda step: _is_stored(directory, shard.path(step).parent),
        "is_idle": lambda _: _is_stored(directory, directory),
        "evict": lambda step: _evict(shard.path(step)),
        "delete": lambda step: shutil.rmtree(shard.path(step).parent),
    }
    for order, step in map(str.split, sys.stdin):
        try:
            answer = {"value": orders[order](int(step))}
        except (CkptfsError, OSError) as error:
            answer = {"error": getattr(error, "strerror", None) or str(error)}
        sys.stdout.write(json.dumps(answer) + "\n")
        sys.stdout.flush()
