"""The JSON Schemas of documents, in which the comment of a field is its description.

A comment stands behind its field, or on the lines above it, as in the SDK's result types. It replaces the
description of the field's type. Comments are read from the installed source, in the formatter's layout.
"""

from __future__ import annotations

import functools
import re
import sys
from collections.abc import Sequence
from pathlib import Path
from typing import Any, Final

import msgspec
from msgspec import inspect

# Parsing the modules instead would slow down each start of the API.
_CLASS: Final = re.compile(r"^class (\w+).*\n((?:[ )].*\n|\n)*)", re.MULTILINE)
_DOCSTRING: Final = re.compile(r'""".*?"""', re.DOTALL)
_FIELD: Final = re.compile(r"^((?:    # .*\n)*)    (\w+): (.*(?:\n    [ )\]].*)*)", re.MULTILINE)
_COMMENT: Final = re.compile(r"  # (?!noqa|type:)(.*)")


def schema_components(
    kinds: Sequence[Any], ref_template: str
) -> tuple[Sequence[dict[str, Any]], dict[str, Any]]:
    """Return the same as `msgspec.json.schema_components`, with the fields' comments as descriptions."""
    schemas, components = msgspec.json.schema_components(kinds, ref_template=ref_template)
    for kind in _structs_in(kinds):
        fields = components[kind.__name__]["properties"]
        for name, json_name in zip(kind.__struct_fields__, kind.__struct_encode_fields__, strict=True):
            if comment := _comment_of(kind, name):
                fields[json_name] = {**fields[json_name], "description": _sentence(comment)}
    return schemas, components


def _structs_in(kinds: Sequence[Any]) -> set[type[msgspec.Struct]]:
    """Return the structs that some types are or contain."""
    found: set[type[msgspec.Struct]] = set()
    pending = [*inspect.multi_type_info(kinds)]
    while pending:
        match info := pending.pop():
            case inspect.StructType() if info.cls not in found:
                found.add(info.cls)
                pending += [field.type for field in info.fields]
            case inspect.UnionType():
                pending += info.types
            case inspect.Metadata():
                pending.append(info.type)
            case inspect.CollectionType():
                pending.append(info.item_type)
            case inspect.DictType():
                pending.append(info.value_type)
    return found


def _comment_of(kind: type, field: str) -> str:
    """Return a field's comment in the class that declares it, or in the result type that it mirrors."""
    for owner in kind.__mro__:
        comment = _comments(owner.__module__).get(owner.__name__, {}).get(field)
        if not comment and (result := vars(owner).get("__mirrors__")) and field in result.__struct_fields__:
            return _comment_of(result, field)
        if comment is not None:
            return comment
    return ""


@functools.cache
def _comments(module: str) -> dict[str, dict[str, str]]:
    """Return the comments of a module's fields, by class and field."""
    path = getattr(sys.modules[module], "__file__", "")
    source = Path(path).read_text(encoding="utf-8") if path.endswith(".py") else ""
    return {
        name: {
            field: " ".join(_COMMENT.findall(statement) or _COMMENT.findall(above))
            for above, field, statement in _FIELD.findall(_DOCSTRING.sub("", body))
        }
        for name, body in _CLASS.findall(source)
    }


def _sentence(comment: str) -> str:
    """Return a comment as a sentence about JSON."""
    text = re.sub(r"\bNone\b", "null", comment)
    return text[0].upper() + text[1:].removesuffix(".") + "."
