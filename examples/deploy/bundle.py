"""Copies the parts of a conda environment that ckptfs needs into a tree that runs from any directory.

    ENVIRONMENT/bin/python bundle.py TREE GLIBC

release.sh runs it after it has installed ckptfs and its libraries into TREE.

Invariants:
- Each binary needs only libraries of the tree and of glibc, and no symbol of a glibc after GLIBC.
- The tree's libraries take precedence over LD_LIBRARY_PATH, which jobs set for their own.
- `bin` has only ckptfs, so it does not hide the Python of a job if it is in PATH.
"""

import json
import re
import shutil
import subprocess
import sys
import sysconfig
from pathlib import Path

ENVIRONMENT = Path(sys.prefix)
STDLIB = Path(f"lib/python{sysconfig.get_python_version()}")
PACKAGES = STDLIB / "site-packages"
UNUSED = """__pycache__ site-packages config-3* ensurepip idlelib pydoc_data test turtle* *tkinter* venv
    *curses* readline.* _test* _ctypes_test.* _xx* xx* *.orig""".split()
# S3, and the services from which botocore gets credentials
AWS_SERVICES = {"s3", "signin", "sso", "sso-oidc", "sts"}
PART_OF_GLIBC = re.compile(r"(lib(c|dl|m|pthread|rt|util)|ld-linux.*)\.so\.\d")


def copy_programs(tree: Path) -> None:
    unused = shutil.ignore_patterns(*UNUSED)
    shutil.copytree(ENVIRONMENT / STDLIB, tree / STDLIB, ignore=unused, dirs_exist_ok=True)
    for name in ("bin", "libexec"):
        (tree / name).mkdir()
    for name in ("python3", "etcd"):
        shutil.copy(ENVIRONMENT / "bin" / name, tree / "libexec")
    for script in (tree / PACKAGES).glob("bin/*ckptfs"):
        shutil.copy(script, tree / "libexec")
    (tree / "bin/ckptfs").symlink_to("../libexec/ckptfs")


def remove_unused(packages: Path) -> None:
    """Removes paths of the build, and needless files: shared filesystems have quotas on their number."""
    shutil.rmtree(packages / "bin")
    shutil.rmtree(packages / "tzdata/zoneinfo")  # botocore asks dateutil for no zone by its name
    for record in packages.glob("*.dist-info/direct_url.json"):
        record.unlink()
    for service in packages.glob("boto*/data/*/"):
        if service.name not in AWS_SERVICES:
            shutil.rmtree(service)


def is_binary(path: Path) -> bool:
    if not path.is_file():
        return False
    with path.open("rb") as file:
        return file.read(4) == b"\x7fELF"


def check_binary(binary: Path, glibc: str) -> list[str]:
    """Returns the libraries that a binary needs besides glibc. Exits if it needs a newer glibc."""
    headers = subprocess.check_output(["objdump", "--private-headers", binary], text=True)
    allowed = [int(number) for number in glibc.split(".")]
    for version in re.findall(r"\bGLIBC_(\S+)", headers):
        # GLIBC_ABI_DT_RELR has no number, and is newer too
        if not version[0].isdigit() or [int(number) for number in version.split(".")] > allowed:
            sys.exit(f"{binary} needs GLIBC_{version}; choose a build for glibc {glibc}")
    if "RUNPATH" in headers:
        # Otherwise the RPATH of Python applies to all that it loads.
        sys.exit(f"{binary} has a RUNPATH, which LD_LIBRARY_PATH overrides; choose another build")
    needed = re.findall(r"NEEDED +(\S+)", headers)
    return [name for name in needed if not PART_OF_GLIBC.fullmatch(name)]


def copy_libraries(tree: Path, glibc: str) -> None:
    """Checks each binary, removes its debug information, and copies the libraries that it needs."""
    binaries = [path for path in tree.rglob("*") if is_binary(path)]
    while binaries:
        binary = binaries.pop()
        subprocess.run(["strip", "--strip-debug", binary], check=True)
        for name in check_binary(binary, glibc):
            source, target = ENVIRONMENT / "lib" / name, tree / "lib" / name
            if not source.exists():
                sys.exit(f"{binary} needs {name}; add its package to the environment in release.sh")
            if not target.exists():
                shutil.copy(source, target)
                binaries.append(target)


def licences(tree: Path) -> str:
    """Returns the licences of the Python libraries and of the conda packages in the tree."""
    sections = ["ckptfs is under the Apache License 2.0. The software below has its own licences."]
    for info in sorted((tree / PACKAGES).glob("*.dist-info")):
        files = [
            path
            for path in sorted(info.rglob("*"))
            if path.is_file() and re.search(r"(?i)-info/(licen[cs]e|copying|notice)", str(path))
        ]
        if not files:
            sys.exit(f"{info.name} has no licence file, so it cannot be bundled")
        sections += [f"==== {info.stem} ====", *(path.read_text() for path in files)]

    libraries = {f"lib/{path.name}" for path in tree.glob("lib/*.so*")}
    for path in sorted(ENVIRONMENT.glob("conda-meta/*.json")):
        record = json.loads(path.read_text())
        if record["name"] not in ("etcd", "python") and libraries.isdisjoint(record["files"]):
            continue
        files = sorted(Path(record["link"]["source"]).glob("info/licenses/**/*"))
        files += [ENVIRONMENT / name for name in record["files"] if "share/licenses/" in name]
        sections += [
            f"==== {path.stem} ====",
            (
                f"{record['license']}. Built by conda-forge. In its package {record['fn']},\n"
                "info/recipe has the address of the source, the patches and the build script."
            ),
            *(file.read_text(errors="replace") for file in files if file.is_file()),
        ]
    return "\n\n".join(sections)


def main(tree: Path, glibc: str) -> None:
    copy_programs(tree)
    remove_unused(tree / PACKAGES)
    copy_libraries(tree, glibc)
    (tree / "LICENSES").write_text(licences(tree))


if __name__ == "__main__":
    main(Path(sys.argv[1]), sys.argv[2])
