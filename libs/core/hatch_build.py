"""The Hatch build hook that compiles the native core."""

from __future__ import annotations

import os
import platform
import sys
import sysconfig
import tempfile
from pathlib import Path
from typing import Any

from hatchling.builders.hooks.plugin.interface import BuildHookInterface

sys.path.insert(0, str(Path(__file__).parent))
import compiling

_TAG = os.environ.get("TALLYMARK_WHEEL_FOR", "")


class CoreBuildHook(BuildHookInterface):
    """Compiles the core for a wheel, also an editable one.

    Only Linux and macOS have servers: elsewhere the wheel is pure and has the SDK alone. TALLYMARK_CORE=0
    asks for the same. TALLYMARK_WHEEL_FOR asks for a wheel of another machine, by its tag in
    `compiling.WHEEL_TARGETS`.
    """

    def _is_wanted(self) -> bool:
        return sys.platform in {"linux", "darwin"} and os.environ.get("TALLYMARK_CORE") != "0"

    def dependencies(self) -> list[str]:
        """Return the package with a compiler, if the machine has none."""
        if not self._is_wanted() or (not _TAG and compiling.find_compiler()):
            return []
        return [self.config["compiler"]]

    def initialize(self, version: str, build_data: dict[str, Any]) -> None:  # noqa: ARG002
        """Compile the library and add it to the wheel."""
        if not self._is_wanted():
            return
        build_data["pure_python"] = False
        if _TAG:
            self._folder = tempfile.TemporaryDirectory()  # the checkout keeps its own library
            library = Path(self._folder.name, compiling.LIBRARY.name)
            compiling.compile_core(library, compiler=compiling.zig_compiler(compiling.WHEEL_TARGETS[_TAG]))
            build_data["force_include"][str(library)] = f"tallymark_core/native/{library.name}"
            build_data["tag"] = f"py3-none-{_TAG}"
            return
        try:
            compiling.compile_core()
        except compiling.CompileError as error:
            raise RuntimeError(f"{error}\nTo install the SDK alone, set TALLYMARK_CORE=0.") from None
        build_data["artifacts"].append("tallymark_core.so")
        # A universal2 Python reports both of Apple's architectures, but the library is built for one.
        own = f"macosx-11.0-{platform.machine()}" if sys.platform == "darwin" else sysconfig.get_platform()
        build_data["tag"] = "py3-none-" + own.replace("-", "_").replace(".", "_")
