"""Lets a process go on importing its own release after an upgrade has replaced the files. Standard library only.

A job imports many modules late, so that it starts fast. Weeks later they may have changed or moved.
"""

import contextlib
import functools
import os
import sys
from importlib.machinery import ModuleSpec, SourceFileLoader
from importlib.util import spec_from_file_location
from types import CodeType

from mount.system.isolated import PACKAGES


class _KeptSource(SourceFileLoader):
    """The source of one module, as it was when this object was made. Raises OSError."""

    def __init__(self, name: str, path: str) -> None:
        super().__init__(name, path)
        self._source = self.get_data(path)

    def is_replaced(self) -> bool:
        try:
            return self.get_data(self.path) != self._source
        except OSError:
            return True

    def get_code(self, fullname: str) -> CodeType:
        return self.source_to_code(self._source, self.path)


class _KeptModules(dict[str, _KeptSource]):
    """A finder for sys.meta_path. It leaves unchanged files to Python, which has compiled them already."""

    def find_spec(self, name: str, path: object, target: object = None) -> ModuleSpec | None:
        if (source := self.get(name)) is None or not source.is_replaced():
            return None
        return spec_from_file_location(name, source.path, loader=source)


@functools.cache
def keep_code() -> None:
    """Reads all modules of ckptfs that this process has not imported yet. That takes a few MiB."""
    if "packed_modules" in sys.modules:
        return  # the archive of a release has mapped all its modules
    modules = _KeptModules()
    for package in ("fs", "replicator", "mount"):
        for directory, _, files in os.walk(f"{PACKAGES}/{package}"):
            parent = os.path.relpath(directory, PACKAGES).replace("/", ".")
            for file in files:
                name = f"{parent}.{file.removesuffix('.py')}".removesuffix(".__init__")
                if file.endswith(".py") and name not in sys.modules:
                    with contextlib.suppress(OSError):  # its import reports the error
                        modules[name] = _KeptSource(name, f"{directory}/{file}")
    sys.meta_path.insert(0, modules)
