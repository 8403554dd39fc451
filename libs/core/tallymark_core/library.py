"""Locates and loads the native library, checks that it matches the sources, and exposes its functions.

`core` has a function for each prototype in the headers in `native/api`, without the `tm_` prefix. This module
parses the prototypes, so Python and C can't disagree about arguments. The library keeps no reference to its
arguments: the caller's arrays must only stay alive until the call returns.

A pointer argument is a contiguous numpy array, `bytes`, a ctypes structure, or None for NULL. A numeric
argument is an `int` or a `bool`; numpy scalars are rejected. Functions marked TM_DIRECT take an address
instead of an array or a structure: `OutputBuffer.address`, `Structure.address`.
"""

from __future__ import annotations

import copy
import ctypes
import re
from pathlib import Path
from typing import Any, Final, Self

import numpy as np

from tallymark_core import CoreMissingError
from tallymark_core.header import COMMENT, LIBRARY, PROTOTYPE, header_digest, read_header
from tallymark_core.signatures import Signatures

NO_MEMORY: Final = -(2**63)
"""Returned by a core function whose allocation failed."""

_STRUCTURE: Final = re.compile(r"^typedef struct \{\n((?:    [^{}]*\n)*)\} tm_(\w+);", re.MULTILINE)
_NUMBER_TYPES: Final = {
    "int64_t": ctypes.c_int64,
    "uint64_t": ctypes.c_uint64,
    "bool": ctypes.c_bool,
    "void": None,
}


def _data_offset() -> int:
    """Return the offset of the data pointer within a numpy array object, or 0 if the layout is unexpected.

    `array.ctypes.data` takes several microseconds, so this module reads the pointer directly. Its offset is
    part of numpy's ABI, and is checked here with a sample array.
    """
    sample = np.zeros(3, dtype=np.int64)
    offset = object.__basicsize__
    found = ctypes.c_void_p.from_address(id(sample) + offset).value
    return offset if found == sample.ctypes.data else 0


_DATA_OFFSET: Final = _data_offset()
_pointer_at: Final = ctypes.c_void_p.from_address


def _data_address(array: np.ndarray[Any, Any]) -> ctypes.c_void_p:
    """Return the address of an array's data."""
    if not array.flags.c_contiguous:
        raise TypeError("the native core takes contiguous arrays only")
    return _pointer_at(id(array) + _DATA_OFFSET) if _DATA_OFFSET else ctypes.c_void_p(array.ctypes.data)


class OutputBuffer:
    """A reusable output buffer, for a few numbers that the core writes and Python reads immediately.

    Attributes:
        array: the numbers.
        address: where the core writes them.
        words: a memoryview of the array, which is twice as fast to index.
    """

    def __init__(self, count: int) -> None:
        self.array = np.zeros(count, dtype=np.int64)
        self.address = _data_address(self.array).value or 0
        self.words = self.array.data


class _PointerArgument:
    """A ctypes argument type that converts arrays, `bytes`, structures and None to pointers."""

    @staticmethod
    def from_param(value: Any) -> Any:
        """Return what ctypes passes for an argument."""
        if type(value) is np.ndarray:  # `_data_address`, inlined for speed
            if not _DATA_OFFSET or not value.flags.c_contiguous:
                return _data_address(value)
            return _pointer_at(id(value) + _DATA_OFFSET)
        if value is None:
            return None
        if isinstance(value, bytes):
            return ctypes.c_char_p(value)
        return ctypes.byref(value)


class Structure(ctypes.Structure):
    """A struct of the core, initialized by keyword arguments.

    It keeps alive the arrays and structs that it points to. A field that is a struct itself takes a tuple.

    Attributes:
        address: the address of the struct, valid while this object lives.
    """

    __slots__ = ("_kept_alive", "address")  # without slots, ctypes accepts a misspelled field and leaves NULL

    address: int

    def __init__(self, *values: Any, **fields: Any) -> None:
        if values:
            super().__init__(*values)
        self.address = ctypes.addressof(self)
        self._kept_alive = fields
        for name, value in fields.items():
            if type(value) is int:
                setattr(self, name, value)
            elif type(value) is np.ndarray and _DATA_OFFSET and value.flags.c_contiguous:
                # `_data_address`, inlined for speed.
                setattr(self, name, _pointer_at(id(value) + _DATA_OFFSET))
            else:
                setattr(self, name, _to_field_value(value))


def _to_field_value(value: Any) -> Any:
    if type(value) is np.ndarray:
        return _data_address(value).value
    if isinstance(value, Structure):
        return value.address
    return tuple(map(_to_field_value, value)) if type(value) is tuple else value


class ArrayGroup:
    """Arrays that the core receives in one struct. A subclass declares them, and builds the struct.

    Attributes:
        native: the struct with the arrays' addresses.
    """

    native: Structure

    def __init__(self, *arrays: Any, **named: Any) -> None:
        names = type(self).__annotations__
        self.__dict__.update(zip(names, arrays, strict=False), **named)
        assert len(self.__dict__) == len(names), f"a {type(self).__name__} has {', '.join(names)}"
        self.native = self._as_native()

    def _as_native(self) -> Structure:
        raise NotImplementedError

    def replace(self, **changes: Any) -> Self:
        """Return a copy of this group in which some arrays are replaced."""
        return type(self)(**{**self._arrays(), **changes})

    def __deepcopy__(self, memo: dict[int, Any]) -> Self:
        return type(self)(**copy.deepcopy(self._arrays(), memo))

    def _arrays(self) -> dict[str, Any]:
        return {name: self.__dict__[name] for name in type(self).__annotations__}


def _parse_structures(text: str) -> dict[str, type[Structure]]:
    """Make a ctypes class for each struct that contains only pointers, numbers and earlier structs."""
    found: dict[str, type[Structure]] = {}
    for body, name in _STRUCTURE.findall(text):
        fields: list[tuple[str, Any]] = []
        for declaration in COMMENT.sub("", body).split(";"):
            kind, _, field = declaration.strip().rpartition(" ")
            if field.startswith("*"):
                fields.append((field[1:], ctypes.c_void_p))
            elif kind in _NUMBER_TYPES:
                fields.append((field, _NUMBER_TYPES[kind]))
            elif kind:
                fields.append((field, found.get(kind.removeprefix("tm_"))))
        if all(kind is not None and "[" not in field for field, kind in fields):
            found[name] = type(name, (Structure,), {"_fields_": fields, "__slots__": ()})
    return found


class Core(Signatures):
    """The functions of the library, and its structs by name."""

    def __init__(self, path: Path, header: str) -> None:
        self.structures = _parse_structures(header)
        try:
            without_lock, with_lock = ctypes.CDLL(str(path)), ctypes.PyDLL(str(path))
        except OSError as error:
            raise CoreMissingError(
                f"servers need the native core, which this installation lacks ({error}): install Tallymark "
                "on Linux "
                "or macOS, without TALLYMARK_CORE=0"
            ) from None
        without_lock.tm_header_digest.restype = ctypes.c_uint64
        if without_lock.tm_header_digest() != header_digest(header):
            raise CoreMissingError(f"{path} was built from other sources: install Tallymark again")
        for kind, result, name, arguments in PROTOTYPE.findall(header):
            function = getattr(without_lock if kind == "LONG" else with_lock, "tm_" + name)
            function.restype = _NUMBER_TYPES[result]
            pointer = ctypes.c_void_p if kind == "DIRECT" else _PointerArgument
            function.argtypes = [
                pointer if "*" in argument else _NUMBER_TYPES[argument.split()[-2]]
                for argument in arguments.split(",")
                if argument.strip() != "void"
            ]
            setattr(self, name, function)


core: Final = Core(LIBRARY, read_header())
