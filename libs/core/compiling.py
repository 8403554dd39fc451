"""Compiles the native core, for the package build (`hatch_build`) and for make when a source file changes.

The system's C compiler is used if it can produce a loadable library. Otherwise the compiler from the
`ziglang` package is used, which pyproject.toml pins.
"""

from __future__ import annotations

import ctypes
import importlib.util
import os
import platform
import shlex
import shutil
import subprocess
import sys
import tempfile
from collections.abc import Sequence
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

from tallymark_core.header import LIBRARY, NATIVE, header_digest, read_header

# Maps the platform tag of each published wheel to zig's name for that target.
WHEEL_TARGETS = {
    "manylinux_2_17_x86_64": "x86_64-linux-gnu.2.17",
    "manylinux_2_17_aarch64": "aarch64-linux-gnu.2.17",
    "macosx_11_0_arm64": "aarch64-macos.11.0",
}
# The code relies on wrapping signed integers, and on structs that overlay arrays of numbers.
FLAGS = ["-std=c17", "-O3", "-fPIC", "-fwrapv", "-fno-strict-aliasing", "-fvisibility=hidden"]


class CompileError(Exception):
    """No compiler was found, or compilation failed; the message says which."""


def find_compiler() -> list[str] | None:
    """Return the command of the machine's C compiler, or None if it has none that works."""
    for name in (os.environ.get("CC"), "cc", "gcc", "clang"):
        if name and shutil.which(shlex.split(name)[0]) and _works(shlex.split(name)):
            return shlex.split(name)
    return None


def _works(compiler: list[str]) -> bool:
    """Return whether a compiler makes a library that this Python can load.

    Headers or a linker may be missing.
    """
    with tempfile.TemporaryDirectory() as folder:
        source, library = Path(folder, "probe.c"), Path(folder, "probe.so")
        source.write_text("#include <stdint.h>\n#include <string.h>\nint64_t probe(void) { return 42; }\n")
        command = [*compiler, "-shared", "-fPIC", str(source), "-o", str(library)]
        try:
            if subprocess.run(command, capture_output=True, check=False).returncode:
                return False
            return bool(ctypes.CDLL(str(library)).probe() == 42)
        except OSError:
            return False


def zig_compiler(target: str = "") -> list[str]:
    """Return the command of the compiler in the package `ziglang`, for a target or for this machine.

    Raises CompileError.
    """
    if importlib.util.find_spec("ziglang") is None:
        raise CompileError("no working C compiler was found, and the ziglang package isn't installed")
    # Without a target, zig would use every instruction set extension of this machine's processor.
    return [sys.executable, "-m", "ziglang", "cc", "-target", target or _own_target()]


def _own_target() -> str:
    machine = platform.machine().replace("arm64", "aarch64")
    if sys.platform == "darwin":
        return f"{machine}-macos.11.0"
    return f"{machine}-linux-{'gnu.2.17' if platform.libc_ver()[0] == 'glibc' else 'musl'}"


def compile_core(target: Path = LIBRARY, flags: tuple[str, ...] = (), compiler: Sequence[str] = ()) -> None:
    """Compile the library. Running processes keep the version that they have loaded.

    Raises:
        CompileError: why there is no new library.
    """
    link_flags = ("-shared",) if sys.platform == "darwin" else ("-shared", "-s")  # Apple's linker has no -s
    build(compiler or find_compiler() or zig_compiler(), core_sources(), target, flags, link_flags)


def core_sources() -> list[Path]:
    """Return the library's sources."""
    return sorted(NATIVE.glob("*/*.c"))


def build(
    compiler: Sequence[str],
    sources: Sequence[Path],
    target: Path,
    flags: Sequence[str] = (),
    link_flags: Sequence[str] = (),
) -> None:
    """Compile sources in parallel, and link them to a library or a program.

    Raises:
        CompileError: why there is no new target.
    """
    digest = header_digest(read_header())
    with tempfile.TemporaryDirectory() as folder:
        # zig's caches go to the temporary folder, unless the caller has set ZIG_GLOBAL_CACHE_DIR.
        environment = {"ZIG_GLOBAL_CACHE_DIR": folder, **os.environ, "ZIG_LOCAL_CACHE_DIR": folder}

        def run(*arguments: str) -> None:
            result = subprocess.run(
                [*compiler, *arguments], capture_output=True, text=True, env=environment, check=False
            )
            if result.returncode:
                raise CompileError(f"{compiler[0]} can't compile the native core:\n{result.stderr.strip()}")

        def compile_one(source: Path) -> str:
            made = str(Path(folder, f"{source.parent.name}-{source.stem}.o"))
            run(
                *FLAGS,
                *flags,
                f"-I{NATIVE}",
                f"-DTM_HEADER_DIGEST={digest}ull",
                "-c",
                str(source),
                "-o",
                made,
            )
            return made

        with ThreadPoolExecutor(os.cpu_count()) as threads:
            objects = list(threads.map(compile_one, sources))
        linked = Path(folder, "linked")
        run(*flags, *link_flags, *objects, "-o", str(linked))
        fresh = target.with_suffix(f".{os.getpid()}")
        shutil.copy(linked, fresh)
        fresh.replace(target)


if __name__ == "__main__":
    try:
        compile_core()
    except CompileError as error:
        sys.exit(str(error))
