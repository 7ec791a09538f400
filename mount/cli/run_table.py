"""The table of all runs in `ckptfs status` and `top`."""

from typing import Any

import msgspec

from fs.errors import CkptfsError
from mount.console.output import age_text, size_text
from mount.protocol import client
from mount.protocol.calls import ask_worker, path_of
from mount.protocol.runs import RunsAnswer, RunsRequest
from mount.system.run_dir import RunDir

RUN_COLUMNS = ("run", "owner", "newest save", "survives a node", "in the store", "RAM", "to upload")
SIZE_COLUMNS = (5, 6)
UNPROVEN = "?: the save is not known to be complete; `ckptfs status RUN` says why"


def runs_of(run: RunDir, report: dict[str, Any], *, confirms: bool = False) -> dict[str, Any]:
    """Returns the keys "runs" and "run_remarks" for the *report* of a mount; nothing if its worker has not answered."""
    if "files" not in report:
        return {}
    try:
        answer = ask_worker(run, RunsRequest(confirms), patience_s=client.CLIENT_S)
    except CkptfsError as error:
        answer = RunsAnswer(remarks=[f"cannot list the runs: {error}"])
    return {"runs": msgspec.to_builtins(answer.runs), "run_remarks": answer.remarks}


def run_rows(report: dict[str, Any]) -> list[list[str]]:
    """Returns the cells of `RUN_COLUMNS` for each run of a mount."""
    return [
        [
            path_of(run["run"]),
            run["user"],
            *(_save_text(run[key]) for key in ("newest", "survives_node", "in_store")),
            "?" if run["memory_bytes"] is None else size_text(run["memory_bytes"]),
            size_text(run["pending_bytes"]),
        ]
        for run in report.get("runs", ())
    ]


def run_remarks(report: dict[str, Any]) -> list[str]:
    is_proven = all(run["newest"]["is_proven"] for run in report.get("runs", ()))
    return [*([] if is_proven else [UNPROVEN]), *report.get("run_remarks", ())]


def _save_text(save: dict[str, Any] | None) -> str:
    if save is None:
        return "none"
    age = age_text(save["saved_ns"]).partition(" ")[0]
    return f"{path_of(save['name'])}{'' if save['is_proven'] else '?'} ({age})"
