"""Tests that no layer imports a higher one, and that only some modules import heavy or impure libraries.

Imports are read from the source with `ast`. So nothing is imported, and imports inside functions count too.
"""

from __future__ import annotations

import ast
import functools
import sys
from pathlib import Path

import pytest

ROOT = Path(__file__).resolve().parents[2]
# A package may import itself and the packages after it.
LAYERS = ("mount", "replicator", "fs")
PYFUSE3_USERS = {"fs/fuse/operations.py", "mount/daemon/worker.py", "mount/cli/bench/minimal_fs.py"}
PURE = (
    "fs/fuse/protocol.py",
    "fs/checkpoints/names.py",
    "fs/policy/rules.py",
    "fs/policy/series.py",
    "fs/cache/eviction_policy.py",
)
BOTO3_USERS = {"mount/cli/bench/site/plain_boto3.py", "fs/storage/s3/boto3_client.py"}
URLLIB3_USERS = {"replicator/etcd.py", *BOTO3_USERS}
# It replaces every class and function by a stand-in: test_metadata_is_not_executed.
PICKLE_USERS = {"mount/gateway/dcp_metadata.py"}
IMPURE_MODULES = {
    "os",
    "io",
    "socket",
    "select",
    "time",
    "trio",
    "threading",
    "subprocess",
    "random",
}


def sources() -> list[Path]:
    return sorted(path for layer in LAYERS for path in (ROOT / layer).rglob("*.py"))


def name_of(path: Path) -> str:
    return path.relative_to(ROOT).as_posix()


@functools.cache
def imports_of(path: Path) -> frozenset[str]:
    """Returns the dotted names of all modules that a file imports. `from x import y` counts as x and as x.y."""
    package = path.relative_to(ROOT).with_suffix("").parts[:-1]
    found: set[str] = set()
    for node in ast.walk(ast.parse(path.read_text(), str(path))):
        if isinstance(node, ast.Import):
            found.update(alias.name for alias in node.names)
        elif isinstance(node, ast.ImportFrom):
            base = list(package[: len(package) - node.level + 1]) if node.level else []
            base += [node.module] if node.module else []
            origin = ".".join(base)
            found.add(origin)
            found.update(f"{origin}.{alias.name}" for alias in node.names)
    return frozenset(found)


def source_of(module: str) -> Path | None:
    """Returns the source file of a ckptfs module, or None for any other name."""
    base = ROOT.joinpath(*module.split("."))
    if base.with_suffix(".py").is_file():
        return base.with_suffix(".py")
    return base / "__init__.py" if (base / "__init__.py").is_file() else None


def imported_sources(path: Path) -> set[Path]:
    """Returns a file and the files of all ckptfs modules that it imports, directly or indirectly."""
    reached: set[Path] = set()
    waiting = [path]
    while waiting:
        current = waiting.pop()
        if current in reached:
            continue
        reached.add(current)
        for module in imports_of(current):
            # importing a.b also runs a/__init__.py
            parts = module.split(".")
            for length in range(1, len(parts) + 1):
                found = source_of(".".join(parts[:length]))
                if found is not None and parts[0] in LAYERS:
                    waiting.append(found)
    return reached


def test_sources_are_found():
    names = {name_of(path) for path in sources()}
    assert {
        "fs/fuse/protocol.py",
        "fs/posix/vfs.py",
        "mount/daemon/supervisor.py",
        "mount/cli/main.py",
    } <= names


@pytest.mark.parametrize("path", sources(), ids=name_of)
def test_no_layer_imports_a_higher_one(path):
    layer = path.relative_to(ROOT).parts[0]
    allowed = LAYERS[LAYERS.index(layer) :]
    wrong = {
        m for m in imports_of(path) if m.split(".")[0] in LAYERS and m.split(".")[0] not in allowed
    }
    assert not wrong, f"{name_of(path)} is in {layer} and imports {sorted(wrong)}"
    assert not any(module.split(".")[0] in ("tests", "examples") for module in imports_of(path))


def test_only_the_fuse_boundary_imports_pyfuse3():
    users = {
        name_of(p) for p in sources() if any(m.split(".")[0] == "pyfuse3" for m in imports_of(p))
    }
    assert users <= PYFUSE3_USERS
    assert "fs/fuse/operations.py" in users


def test_only_clients_import_urllib3():
    for path in sources():
        modules = {m.split(".")[0] for m in imports_of(path)}
        assert "urllib3" not in modules or name_of(path) in URLLIB3_USERS


def test_only_the_s3_client_imports_boto3():
    for path in sources():
        modules = {m.split(".")[0] for m in imports_of(path)}
        assert not modules & {"boto3", "botocore"} or name_of(path) in BOTO3_USERS, name_of(path)


def test_supervisor_uses_only_the_standard_library():
    """It must start even if an installed library is broken."""
    for path in imported_sources(ROOT / "mount/daemon/supervisor.py"):
        foreign = (
            {m.split(".")[0] for m in imports_of(path)} - sys.stdlib_module_names - set(LAYERS)
        )
        assert not foreign, (
            f"{name_of(path)}, imported by the supervisor, imports {sorted(foreign)}"
        )


@pytest.mark.parametrize("name", PURE)
def test_pure_modules_import_only_pure_ones(name):
    # fs/errors.py imports os only for os.strerror
    for path in imported_sources(ROOT / name) - {ROOT / "fs/errors.py"}:
        impure = {module.split(".")[0] for module in imports_of(path)} & IMPURE_MODULES
        assert not impure, f"{name_of(path)} imports {sorted(impure)}"


def test_no_module_unpickles_or_evaluates_data():
    """Data from the network or the control socket must never be executed."""
    for path in sources():
        if name_of(path) in PICKLE_USERS:
            continue
        modules = {module.split(".")[0] for module in imports_of(path)}
        assert not modules & {"pickle", "marshal", "shelve", "dill"}, name_of(path)
        calls = {
            node.func.id
            for node in ast.walk(ast.parse(path.read_text()))
            if isinstance(node, ast.Call) and isinstance(node.func, ast.Name)
        }
        assert not calls & {"eval", "exec"}, name_of(path)
