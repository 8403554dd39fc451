"""The types of the Go client, in the layout of gofmt.

Null is a type's zero value, and only a document that may be absent is a pointer. A request omits the optional
fields that are zero.
"""

import itertools
import json
import re
import textwrap
from collections.abc import Iterator
from typing import Final

from tools.clients import released
from tools.clients.released import GoType
from tools.clients.schemas import Field, Schema, Schemas, document_in, kind_of, without_null

_TYPES: Final = {"boolean": "bool", "number": "float64", "instant": "time.Time", "any": "any"}
_ZEROS: Final = {"string": "empty", "time.Time": "zero", "int": "0", "int64": "0", "float64": "0"}
_NAMES: Final = {one.document: name for name, one in released.GO.items()} | {"Interval": "Period"}
_KEY: Final = ("IdempotencyKey", "string", "-", "As in VoidRequest.")

_Row = tuple[str, str, str, str]  # a field's name, type, tag and comment


def types(schemas: Schemas) -> Iterator[str]:
    """Yield the file's blocks."""
    yield 'package billing\n\nimport "time"'
    for name, (source, prefix) in released.GO_ENUMS.items():
        field = schemas.enum(source)
        constants = {prefix + _pascal(value): value for value in field.schema["enum"]}
        width = max(map(len, constants))
        description = _with_names(field.description.partition(" Default:")[0], {})
        yield _comment(f"{name}: {description}") + f"type {name} string"
        lines = [f'\t{constant:{width}} {name} = "{value}"\n' for constant, value in constants.items()]
        yield f"// The values of {name}.\nconst (\n{''.join(lines)})"
    listed = [{"$ref": f"#/components/schemas/{one.document}"} for one in released.GO.values()]
    nested = {_name_of(one): GoType(one) for one in schemas.within(listed) if one not in _NAMES}
    for name, entry in sorted((released.GO | nested).items()):
        yield _struct(schemas, name, entry)


def _pascal(name: str) -> str:
    return "".join(word.upper() if word in {"id", "url"} else word.title() for word in name.split("_"))


def _name_of(document: str) -> str:
    return _NAMES.get(document) or re.sub(r"(Document|Out)$", "", document)


def _fields(schemas: Schemas, entry: GoType) -> list[Field]:
    embedded = [one.name for one in _fields(schemas, released.GO[entry.embeds])] if entry.embeds else []
    fields = {one.name: one for one in schemas.fields(entry.document, [*entry.without.split(), *embedded])}
    first = [fields.pop(name) for name in entry.first.split()]
    return first if entry.has_only_first else [*first, *fields.values()]


def _struct(schemas: Schemas, name: str, entry: GoType) -> str:
    fields = _fields(schemas, entry)
    given = {**released.GO_NAMES, **entry.names}
    names = {one.name: given.get(one.name) or _pascal(one.name) for one in fields}
    rows = [*entry.before, *(_row(schemas, entry, one, names[one.name]) for one in fields)]
    rows += [_KEY] * entry.has_idempotency_key
    has_amounts = any(kind_of(one.schema) == "amount" for one in fields)
    head = entry.description or schemas.description(entry.document).replace("Null:", "Nil:")
    text = _comment(f"{name}: {head}" + " Amounts are text in units." * has_amounts)
    text += f"type {name} struct {{\n" + f"\t{entry.embeds}\n\n" * bool(entry.embeds) + _aligned(rows) + "}"
    return re.sub(r"(?m)^\t?//.*", lambda line: _with_names(line[0], names), text)


def _with_names(comment: str, names: dict[str, str]) -> str:
    """Return a comment with Go's names for the fields, and quotes for other code."""
    return re.sub(r"`([^`]*)`", lambda code: names.get(code[1], f'"{code[1]}"'), comment)


def _row(schemas: Schemas, entry: GoType, field: Field, name: str) -> _Row:
    is_request = entry.document in schemas.of_requests
    kind = entry.types.get(field.name) or released.GO_TYPES.get(field.name)
    if kind is None:
        kind = _type(schemas, field.name, field.schema)
        # `omitempty` omits no struct.
        is_struct = kind_of(field.schema) == "document" or (is_request and kind == "time.Time")
        kind = "*" * (is_struct and (field.is_nullable or not field.is_required)) + kind
    if is_request:
        tag = field.name + ",omitempty" * (not field.is_required)
    else:
        tag = "" if name.lower() == field.name else field.name
    zero = _ZEROS.get(kind, "empty" if kind_of(field.schema) in {"enum", "string"} else "nil")
    comment = re.sub(r"\bNull\b", zero.title(), re.sub(r"\bnull\b", zero, field.description))
    values = field.schema.get("enum", ()) if kind == "string" else ()
    if values:
        comment = f"One of {', '.join(map(json.dumps, values))}. {comment}"
    return name, kind, entry.tags.get(field.name, tag), entry.comments.get(field.name, comment.strip())


def _type(schemas: Schemas, name: str, schema: Schema) -> str:
    match kind := kind_of(schema):
        case "document":
            return _name_of(document_in(schema))
        case "enum":
            named = (key for key, (source, _) in released.GO_ENUMS.items() if schemas.is_enum(source, schema))
            return next(named, "string")
        case "integer":
            return "int" if name in released.GO_INTS else "int64"
        case "array":
            return "[]" + _type(schemas, name, without_null(schema["items"])[0])
        case "object":
            return "map[string]" + _type(
                schemas, name, without_null(schema.get("additionalProperties", {}))[0]
            )
    return _TYPES.get(kind, "string")


def _comment(text: str, indent: str = "") -> str:
    return "".join(f"{indent}// {line}\n" for line in textwrap.wrap(text, 104, break_on_hyphens=False))


def _aligned(rows: list[_Row]) -> str:
    """Return the lines of fields. gofmt aligns a column over adjacent lines that have a cell behind it."""
    runs: list[list[_Row]] = []
    for row in rows:
        if row[3] or not runs:
            runs.append([])
        runs[-1].append(row)
    text = ""
    for run in runs:
        text += _comment(run[0][3], "\t")
        name_width = max(len(row[0]) for row in run)
        for _, adjacent in itertools.groupby(run, lambda row: bool(row[2])):
            group = list(adjacent)
            width = max(len(row[1]) for row in group)
            for name, kind, tag, _ in group:
                text += f"\t{name:{name_width}} " + (f'{kind:{width}} `json:"{tag}"`' if tag else kind) + "\n"
    return text
