"""The Hatch build hook that compiles the native core."""

from __future__ import annotations

import os
import sys
import sysconfig
import tempfile
from pathlib import Path
from typing import Any

from hatchling.builders.hooks.plugin.interface import BuildHookInterface

sys.path.insert(0, str(Path(__file__).parent))
import compiling

_MACHINE = os.environ.get("TALLYMARK_WHEEL_FOR", "")


class CoreBuildHook(BuildHookInterface):
    """Compiles the core for a wheel, also an editable one.

    Outside of Linux there are no servers: the wheel is pure and has the SDK alone. TALLYMARK_CORE=0 asks for the same.
    TALLYMARK_WHEEL_FOR names a kind of processor, and asks for a wheel that runs on it with any glibc from 2.17 on.
    """

    def _is_wanted(self) -> bool:
        return sys.platform == "linux" and os.environ.get("TALLYMARK_CORE") != "0"

    def dependencies(self) -> list[str]:
        """Return the package with a compiler, if the machine has none."""
        if not self._is_wanted() or (not _MACHINE and compiling.find_compiler()):
            return []
        return [self.config["compiler"]]

    def initialize(self, version: str, build_data: dict[str, Any]) -> None:  # noqa: ARG002
        """Compile the library and add it to the wheel."""
        if not self._is_wanted():
            return
        build_data["pure_python"] = False
        if _MACHINE:
            self._folder = tempfile.TemporaryDirectory()  # the checkout keeps its own library
            library = Path(self._folder.name, compiling.LIBRARY.name)
            compiling.compile_core(library, compiler=compiling.zig_compiler(_MACHINE, compiling.OLD_GLIBC))
            build_data["force_include"][str(library)] = f"tallymark_core/native/{library.name}"
            build_data["tag"] = f"py3-none-manylinux_2_17_{_MACHINE}"
            return
        try:
            compiling.compile_core()
        except compiling.CompileError as error:
            raise RuntimeError(f"{error}\nTo install the SDK alone, set TALLYMARK_CORE=0.") from None
        build_data["artifacts"].append("tallymark_core.so")
        platform = sysconfig.get_platform().replace("-", "_").replace(".", "_")
        build_data["tag"] = f"py3-none-{platform}"
