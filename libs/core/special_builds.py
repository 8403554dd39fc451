"""Test builds of the native core: one with gcc's sanitizers, and one with the defect switches of `defects.h`.

Both builds are stored in the virtual environment, shared by all processes, and rebuilt when a source file
changes.
"""

from __future__ import annotations

import fcntl
import hashlib
import os
import shutil
import subprocess
import sys
from collections.abc import Sequence
from pathlib import Path

sys.path.insert(0, str(Path(__file__).parent))
import compiling

PACKAGE = compiling.NATIVE.parent
_ASAN_OPTIONS = (
    "detect_leaks=0",  # Python doesn't free all its memory at exit
    "allocator_may_return_null=1",
    "malloc_context_size=0",  # the stack of an allocation shows only Python's own C functions
    # Freed pages are soon needed again, so returning them to the system only adds page faults.
    "allocator_release_to_os_interval_ms=-1",
    f"clear_shadow_mmap_threshold={2**26}",
)
_SANITIZERS = ("-O1", "-fsanitize=address,undefined", "-fno-sanitize-recover=undefined")


def sanitized_environment() -> dict[str, str]:
    """Return the environment for a Python process with the sanitized core.

    Such a process ends at once, with a report on its standard error, when it reads or writes where it must
    not.

    Raises:
        CompileError: why there is no such core.
    """
    libraries = [
        subprocess.run(
            ["gcc", f"-print-file-name={name}"], capture_output=True, text=True, check=True
        ).stdout.strip()
        for name in ("libasan.so", "libubsan.so")
    ]
    return {
        **os.environ,
        # Takes precedence over the installed package.
        "PYTHONPATH": str(_folder("sanitized", ["gcc"], _SANITIZERS)),
        "LD_PRELOAD": " ".join(libraries),
        "ASAN_OPTIONS": ":".join(_ASAN_OPTIONS),
    }


def defective_library() -> Path:
    """Return the library whose variable `tm_defect` switches a defect on.

    Raises:
        CompileError: why there is no such library.
    """
    compiler = compiling.find_compiler() or compiling.zig_compiler()
    folder = _folder("defective", compiler, ("-DTM_HAS_DEFECTS",))
    return folder / compiling.LIBRARY.relative_to(PACKAGE.parent)


def _folder(name: str, compiler: Sequence[str], flags: Sequence[str]) -> Path:
    """Return the folder with a copy of the package whose library is compiled with these flags."""
    digest = hashlib.blake2b(" ".join([*compiler, *flags]).encode(), digest_size=8)
    for source in [*sorted(PACKAGE.glob("*.py")), *sorted(compiling.NATIVE.rglob("*.[ch]"))]:
        digest.update(source.read_bytes())
    folder = Path(sys.prefix, "core-builds", name)
    folder.mkdir(parents=True, exist_ok=True)
    built = folder / digest.hexdigest()
    with (folder / "lock").open("w") as lock:
        fcntl.flock(lock, fcntl.LOCK_EX)
        if not built.exists():
            for old in folder.iterdir():
                if old.is_dir():
                    shutil.rmtree(old)
            fresh = folder / "fresh"
            shutil.copytree(PACKAGE, fresh / PACKAGE.name)
            library = fresh / compiling.LIBRARY.relative_to(PACKAGE.parent)
            compiling.build(compiler, compiling.core_sources(), library, flags, ("-shared",))
            fresh.rename(built)
    return built
