"""Reads the core's C interface as text, for the modules that parse it and for the build."""

from __future__ import annotations

import hashlib
import re
from pathlib import Path
from typing import Final

NATIVE: Final = Path(__file__).parent / "native"
LIBRARY: Final = NATIVE / "tallymark_core.so"

COMMENT: Final = re.compile(r"/\*.*?\*/", re.DOTALL)
PROTOTYPE: Final = re.compile(r"^TM_(QUICK|LONG|DIRECT) (\w+) tm_(\w+)\(([^)]*)\);", re.MULTILINE)
"""Matches an exported function.

The groups: calling convention, result type, name without `tm_`, parameters.
"""


def read_header() -> str:
    """Return the text of the headers that `tallymark_core.h` includes, in that order."""
    names = re.findall(r'^#include "(.+?)"', (NATIVE / "tallymark_core.h").read_text("utf-8"), re.MULTILINE)
    return "".join((NATIVE / name).read_text("utf-8") for name in names)


def header_digest(header: str) -> int:
    """Return the digest that a library reports if it was built from this result of `read_header`."""
    return int.from_bytes(hashlib.blake2b(header.encode(), digest_size=8).digest(), "little")
