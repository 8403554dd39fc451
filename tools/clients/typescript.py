"""The types of the JavaScript client, and the lists of fields that the client needs at run time.

A document without an entry in `released` is written out within the type that contains it.
"""

import json
import re
from collections.abc import Iterator
from typing import Final, NamedTuple

from tools.clients import released
from tools.clients.released import TsType
from tools.clients.schemas import Field, Schema, Schemas, document_in, kind_of, without_null

_TYPES: Final = {"integer": "number", "any": "unknown"}
_NAMES: Final = {one.document: name for name, one in released.TYPESCRIPT.items()}


class _Context(NamedTuple):
    """The interface within which a type stands."""

    schemas: Schemas
    is_request: bool
    amount: str  # the type of amounts
    indent: str


def types(schemas: Schemas) -> Iterator[str]:
    """Yield the blocks of the declarations."""
    yield 'import type { Amount, CallOptions, Exact, Instant, When, WriteOptions } from "./index.js";'
    for name, source in released.TYPESCRIPT_ENUMS.items():
        field = schemas.enum(source)
        comment = _comment(field.description.partition(" Default:")[0])
        yield f"{comment}export type {name} = {_values(field.schema)};"
    for name, entry in released.TYPESCRIPT.items():
        is_request = entry.document in schemas.of_requests
        amount = "A" if entry.is_generic else "Amount" if is_request else "Exact"
        head = name + "<A = Amount>" * entry.is_generic + f" extends {entry.extends}" * bool(entry.extends)
        body = _body(_Context(schemas, is_request, amount, ""), entry)
        yield (
            _comment(entry.description or schemas.description(entry.document))
            + f"export interface {head} {body}"
        )


def field_lists(schemas: Schemas) -> Iterator[str]:
    """Yield the blocks of the module with the lists."""
    maps: dict[str, bool] = {}  # by field, whether its values are documents
    fields = [field for document in schemas.by_name for field in schemas.fields(document)]
    for field in fields:
        if kind_of(field.schema) == "object" and field.name not in released.JS_RENAMED_KEYS:
            values, _ = without_null(field.schema.get("additionalProperties", {}))
            for name in (field.name, _camel(field.name)):
                maps[name] = maps.get(name, False) or kind_of(values) in {"document", "object"}
    clashes = [one.name for one in fields if one.name in maps and kind_of(one.schema) == "document"]
    assert not clashes, f"the client tells maps from documents by the field's name alone: {clashes}"
    for name, has_documents in (("VALUES", False), ("DOCUMENTS", True)):
        found = json.dumps(sorted(key for key in maps if maps[key] == has_documents))
        comment = _comment(
            f"The fields that are maps of {name.lower()}. Their keys are data, and stay as they are."
        )
        yield f"{comment}export const MAPS_OF_{name} = new Set({found});"
    options = [
        f"  {name}: {json.dumps([_camel(one.name) for one in _fields(schemas, entry)])},\n"
        for name, entry in released.TYPESCRIPT.items()
        if entry.is_options
    ]
    comment = _comment("By the type of a method's options, those that are fields of the request's document.")
    yield f"{comment}export const OPTION_FIELDS = {{\n{''.join(options)}}};"


def _camel(name: str) -> str:
    return re.sub(r"_([a-z])", lambda found: found[1].upper(), name)


def _comment(text: str, indent: str = "") -> str:
    return f"{indent}/** {text} */\n" if text else ""


def _values(schema: Schema) -> str:
    return " | ".join(map(json.dumps, schema["enum"]))


def _fields(schemas: Schemas, entry: TsType) -> list[Field]:
    base = released.TYPESCRIPT.get(entry.extends)
    inherited = [one.name for one in _fields(schemas, base)] if base else []
    return schemas.fields(entry.document, [*entry.without.split(), *inherited])


def _body(outer: _Context, entry: TsType) -> str:
    context = outer._replace(indent=outer.indent + "  ")
    fields = _fields(context.schemas, entry)
    names = {one.name: _camel(one.name) for one in fields}
    text = ""
    for field in fields:
        is_optional = not field.is_required and field.name not in entry.required.split()
        kind = entry.types.get(field.name)
        if kind is None:
            kind = _type(context, field.schema) + " | null" * (field.is_nullable and not entry.is_options)
        kind += " | undefined" * (is_optional and context.is_request)
        comment = re.sub(r"(?<=`)\w+(?=`)", lambda code: names.get(code[0], code[0]), field.description)
        text += _comment(comment, context.indent)
        text += f"{context.indent}{names[field.name]}{'?' * is_optional}: {kind};\n"
    text += "".join(f"{context.indent}{line}\n" for line in entry.more)
    return f"{{\n{text}{outer.indent}}}"


def _type(context: _Context, whole: Schema) -> str:
    schema, is_nullable = without_null(whole)
    match kind := kind_of(schema):
        case "document":
            found = _document(context, document_in(schema))
        case "enum":
            enums = released.TYPESCRIPT_ENUMS
            found = next(
                (key for key in enums if context.schemas.is_enum(enums[key], schema)), _values(schema)
            )
        case "amount":
            found = context.amount
        case "instant":
            found = "Instant" if context.is_request else "string"
        case "union":
            found = " | ".join(_type(context, one) for one in schema["anyOf"] if one.get("type") != "null")
        case "array":
            item = _type(context, schema["items"])
            found = f"({item})[]" if " | " in item and not item.endswith("}") else f"{item}[]"
        case "object":
            found = f"Record<string, {_type(context, schema.get('additionalProperties', {}))}>"
        case _:
            found = _TYPES.get(kind, kind)
    return found + " | null" * is_nullable


def _document(context: _Context, document: str) -> str:
    name = _NAMES.get(document)
    if name is None:
        return _body(context, TsType(document, without=released.TYPESCRIPT_WITHOUT.get(document, "")))
    has_argument = released.TYPESCRIPT[name].is_generic and context.amount != "Amount"
    return name + f"<{context.amount}>" * has_argument
