"""Loads all compiled modules of the archive from one file. Python would ask a shared filesystem three times for each.

    python packed_modules.py TREE     moves the compiled modules of TREE into that file, and installs this module

The sources stay in their places, for tracebacks and for the data beside them. A changed source counts only after
`lib/python3.*/sitecustomize.py` is deleted. zipimport would open its file again for each module.

The file has the code of each module, then the table {source: (start, end)}, then the offset of that table.
"""

import _imp
import marshal
import mmap
import os
import sys
from importlib import machinery
from types import CodeType

PACK = "modules.pack"
OFFSET_BYTES = 8


def install() -> None:
    """Lets all later imports use the file."""
    top = os.path.dirname(__file__) + "/"
    with open(top + PACK, "rb") as file:  # the forks of ckptfs close all descriptors
        data = mmap.mmap(file.fileno(), 0, access=mmap.ACCESS_READ, trackfd=False)
    table = marshal.loads(data[int.from_bytes(data[-OFFSET_BYTES:]) :])
    # a directory such as site-packages may have only packages
    packages = [source.rpartition("/")[0] for source in table if source.endswith("/__init__.py")]
    directories = {top + name[: name.rfind("/") + 1] for name in (*table, *packages)}

    class Loader(machinery.SourceFileLoader):
        def get_code(self, fullname: str) -> CodeType:
            start, end = table[self.path.removeprefix(top)]
            code = marshal.loads(data[start:end])
            _imp._fix_co_filename(code, self.path)
            return code

    class Finder(machinery.FileFinder):
        def find_spec(self, fullname: str, target: object = None) -> machinery.ModuleSpec | None:
            stem = f"{self.path}/{fullname.rpartition('.')[2]}"
            for source, folders in ((f"{stem}/__init__.py", [stem]), (f"{stem}.py", None)):
                if source.removeprefix(top) in table:
                    spec = machinery.ModuleSpec(fullname, Loader(fullname, source), origin=source)
                    spec.submodule_search_locations, spec.has_location = folders, True
                    return spec
            return super().find_spec(fullname, target)

    def finder_of(directory: str) -> Finder:
        if f"{directory}/" not in directories:  # Python also asks about the script that it runs
            raise ImportError("not a directory with packed modules")
        extensions = machinery.ExtensionFileLoader, machinery.EXTENSION_SUFFIXES
        return Finder(directory, extensions, (machinery.SourceFileLoader, [".py"]))

    sys.path_hooks.insert(0, finder_of)
    sys.path_importer_cache.clear()


def pack(tree: str) -> None:
    """Needs the result of compileall in *tree*."""
    import py_compile
    import shutil
    from importlib.util import cache_from_source
    from pathlib import Path

    (top,), table, header_bytes = Path(tree).glob("lib/python3.*"), {}, 16
    with open(top / PACK, "wb") as file:
        for source in sorted(top.rglob("*.py")):
            start = file.tell()
            file.write(Path(cache_from_source(source)).read_bytes()[header_bytes:])
            table[str(source.relative_to(top))] = start, file.tell()
        file.write(marshal.dumps(table) + file.tell().to_bytes(OFFSET_BYTES))
    for cache in list(top.rglob("__pycache__")):
        if cache.parent != top / "encodings":  # Python needs them for its own start
            shutil.rmtree(cache)
    shutil.copyfile(__file__, top / "packed_modules.py")
    (top / "sitecustomize.py").write_text("import packed_modules\n\npacked_modules.install()\n")
    early = "sitecustomize packed_modules linecache types importlib/__init__ importlib/machinery"
    mode = py_compile.PycInvalidationMode.CHECKED_HASH
    for name in early.split():
        py_compile.compile(f"{top}/{name}.py", dfile=name, doraise=True, invalidation_mode=mode)


if __name__ == "__main__":
    pack(sys.argv[1])
