"""Generates type stubs from the core's C prototypes, so that mypy checks every call into the core."""

from __future__ import annotations

import subprocess
import sys
from pathlib import Path

from tallymark_core.header import PROTOTYPE, read_header
from tallymark_core.layouts import LAYOUTS

HERE = Path(__file__).parent / "tallymark_core"
TARGET = HERE / "signatures.pyi"
_TYPES = {"int64_t": "int", "uint64_t": "int", "bool": "bool", "void": "None"}
_NOTICE = "# `make signatures` writes this file from the headers in `native/api`, which have the comments.\n"
_HEAD = f"""{_NOTICE}
import ctypes
from typing import Any

import numpy.typing as npt

Pointer = npt.NDArray[Any] | ctypes.Structure | bytes | None
Address = int | bytes | ctypes.Array[Any] | None

class Signatures:
"""


def _parameter(text: str, pointer: str) -> str:
    kind, _, name = text.strip().rpartition(" ")
    return f"{name[1:]}: {pointer}" if name.startswith("*") else f"{name}: {_TYPES[kind]}"


def signatures() -> str:
    """Return the module's text."""
    text = _HEAD
    for kind, result, name, parameters in PROTOTYPE.findall(read_header()):
        pointer = "Address" if kind == "DIRECT" else "Pointer"
        wanted = [
            "self",
            *(_parameter(part, pointer) for part in parameters.split(",") if part.strip() != "void"),
            "/",
        ]
        text += f"    def {name}({', '.join(wanted)}) -> {_TYPES[result]}: ...\n"
    command = [sys.executable, "-m", "ruff", "format", "--stdin-filename", str(TARGET), "-"]
    return subprocess.run(command, input=text, capture_output=True, text=True, check=True).stdout


def layouts() -> str:
    """Return the types of `tallymark_core.layouts`."""
    text = _NOTICE + "\nLAYOUTS: dict[str, dict[str, int]]\n"
    for name, offsets in LAYOUTS.items():
        text += f"\nclass {name}:\n" + "".join(f"    {field}: int\n" for field in offsets)
    return text


if __name__ == "__main__":
    TARGET.write_text(signatures())
    (HERE / "layouts.pyi").write_text(layouts())
