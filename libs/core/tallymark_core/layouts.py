"""Column indices of the core's struct fields, for numpy arrays with one struct per row.

An example: `rows[:, ScanRow.COUNT]`.

This module parses the struct definitions in the C header, so Python and C can't disagree about a field's
position. Each class holds the offsets of one struct's fields, in 8-byte words, and the struct's size as
`WORDS`. A nested struct has an offset for itself and one for each of its fields: `VALUE`, `VALUE_LO`.
`make signatures` generates the type stubs of these classes.
"""

from __future__ import annotations

import re
from collections.abc import Iterator
from contextlib import suppress

from tallymark_core.header import COMMENT, read_header

_NUMBER = re.compile(r"#define (\w+) (\d+) *$", re.MULTILINE)
_ENUM = re.compile(r"enum \w*\s*\{([^}]*)\}")
_STRUCT = re.compile(r"^typedef struct (\{.*?^\}) tm_(\w+);", re.MULTILINE | re.DOTALL)
_TOKEN = re.compile(r"\w+|[{}*;\[]")
_BITS = re.compile(r"u?int(\d+)_t")


class _StructParser:
    """Parses the structs of a header. A struct may contain only structs that are defined before it."""

    def __init__(self, header: str) -> None:
        text = COMMENT.sub("", header)
        self._numbers = {name: int(value) for name, value in _NUMBER.findall(text)}
        for body in _ENUM.findall(text):
            for index, member in enumerate(body.split(",")):
                name, _, value = member.partition("=")
                self._numbers[name.strip()] = int(value) if value else index
        self._sizes = {"bool": 1}
        self.fields: dict[str, dict[str, int]] = {}  # by struct: the byte offset of each field
        for body, name in _STRUCT.findall(text):
            tokens = iter(_TOKEN.findall(body))
            next(tokens)  # the brace
            with suppress(KeyError):  # skips structs with a computed array length; none is used as a row
                self.fields["tm_" + name], self._sizes["tm_" + name] = self._parse_fields(
                    tokens, is_union=False
                )

    def _size_of_type(self, kind: str) -> int:
        bits = _BITS.fullmatch(kind)
        return self._sizes[kind] if bits is None else int(bits[1]) // 8

    def _parse_fields(self, tokens: Iterator[str], *, is_union: bool) -> tuple[dict[str, int], int]:
        """Parse fields up to the closing brace. Return their byte offsets, and their total size."""
        found: dict[str, int] = {}
        at = size = 0
        for kind in tokens:
            if kind == "}":
                break
            if kind in {"struct", "union"}:
                next(tokens)  # the brace
                inner, length = self._parse_fields(tokens, is_union=kind == "union")
            else:
                kind = next(tokens) if kind == "const" else kind
                inner, length = self.fields.get(kind, {}), self._size_of_type(kind)
            name = next(tokens)
            if name == "*":
                inner, length, name = {}, 8, next(tokens)
            step = min(length, 8)
            if name == ";":
                name = ""  # anonymous: its fields belong to the enclosing struct
            elif next(tokens) == "[":
                count = next(tokens)
                length *= int(count) if count.isdigit() else self._numbers[count]
                next(tokens)  # the semicolon
            at = -(-at // step) * step
            if name:
                found[name] = at
            found |= {f"{name}_{field}" if name else field: at + offset for field, offset in inner.items()}
            size = max(size, at + length)
            at = 0 if is_union else at + length
        return found, size

    def layouts(self) -> dict[str, dict[str, int]]:
        """Return the attributes of each class of this module: the word offsets of its struct's fields."""
        return {
            "".join(part.capitalize() for part in name.split("_")[1:]): {
                **{field.upper(): offset // 8 for field, offset in fields.items() if offset % 8 == 0},
                "WORDS": self._sizes[name] // 8,
            }
            for name, fields in self.fields.items()
        }


LAYOUTS = _StructParser(read_header()).layouts()
globals().update({name: type(name, (), offsets) for name, offsets in LAYOUTS.items()})
