"""Mistakes in the wiring of a worker fail while it is built, and not at the first use of a part."""

import json
import os
import subprocess
import sys
from types import SimpleNamespace

import pytest

from mount.node.cycles import Cycles
from tests.support.harness import REPO_ROOT

# prints the modules of the daemon that are imported after "standby"
BUILD = """
import json, sys
from mount.daemon import worker
arguments = json.loads(sys.argv[1])
worker.import_stages(arguments["settings"])
before = set(sys.modules)
fresh = "s3" not in arguments["settings"]  # a new mount would send a request
worker.build_worker(*worker.open_resources(arguments, worker.no_fault, fresh=fresh, on_progress=int))
print(*[name for name in sys.modules.keys() - before if name.startswith(("mount.", "replicator.", "fs.", "botocore"))])
"""


def test_stand_in_works_only_after_its_part_is_built():
    cycles, part = Cycles(), SimpleNamespace(shared=1)
    stand_in = cycles.vfs.stand_in()
    with pytest.raises(RuntimeError, match="shared of a part is used before"):
        _ = stand_in.shared
    with pytest.raises(RuntimeError, match=r"not built: vfs$"):
        cycles.require_closed()
    cycles.vfs.bind(part)
    cycles.require_closed()
    assert stand_in.shared == 1
    part.shared = 2
    assert stand_in.shared == 2
    with pytest.raises(AttributeError):
        stand_in.shared = 3


@pytest.mark.parametrize(
    "kind", ["read-only", "durable", "s3", pytest.param("cluster", marks=pytest.mark.services)]
)
def test_standby_has_imported_all_stages(tmp_path, request, kind):
    """By the time that it takes over, the installed files may be those of another version."""
    for name in ("arena", "index", "store"):
        (tmp_path / name).mkdir()
    settings = {
        "durable": f"file://{tmp_path}/store",
        "read_only": kind == "read-only",
        "cluster": "",
    }
    if kind == "s3":
        settings |= {"durable": "s3://bucket", "s3": {"endpoint_url": "http://127.0.0.1:1"}}
    if kind == "cluster":
        settings |= {"cluster": f"{request.getfixturevalue('etcd').url}/builder", "node": "a"}
    arguments = {
        "settings": settings,
        "run_dir": str(tmp_path),
        "bound_bytes": 1 << 20,
        "take_over": False,
        "supervisor_pid": os.getpid(),
    }
    late = subprocess.check_output(
        [sys.executable, "-c", BUILD, json.dumps(arguments)],
        cwd=REPO_ROOT,
        env=os.environ | {"CKPTFS_RUN_DIR": str(tmp_path)},
        text=True,
    )
    assert late.split() == []
