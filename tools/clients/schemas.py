"""Reads documents and their fields from the OpenAPI document."""

import json
import re
from collections.abc import Collection
from typing import Any, NamedTuple

from tallymark_documents.fields.kinds import KIND

Schema = dict[str, Any]


class Field(NamedTuple):
    """A field of a document."""

    name: str
    schema: Schema  # without null
    is_nullable: bool
    is_required: bool
    description: str


def without_null(schema: Schema) -> tuple[Schema, bool]:
    """Return a schema without its choice of null, and whether it had that choice."""
    if isinstance(names := schema.get("type"), list):
        return {**schema, "type": [name for name in names if name != "null"]}, "null" in names
    choices = [one for one in schema.get("anyOf", [schema]) if one.get("type") != "null"]
    if "anyOf" in schema and len(choices) == 1:
        return choices[0] | {key: one for key, one in schema.items() if key != "anyOf"}, True
    return schema, len(choices) < len(schema.get("anyOf", ()))


def kind_of(schema: Schema) -> str:
    """Return a JSON type's name, or "document", "enum", "amount", "instant", "union" or "any"."""
    if "$ref" in schema:
        return "document"
    if "enum" in schema:
        return "enum"
    if schema.get("type") == ["number", "string"]:
        return "amount"
    return str(schema.get(KIND) or schema.get("type", "union" if "anyOf" in schema else "any"))


def document_in(schema: Schema) -> str:
    """Return the name of the document to which a schema refers."""
    return str(schema["$ref"]).rpartition("/")[2]


class Schemas:
    """The documents of the API."""

    def __init__(self, openapi: Schema) -> None:
        self.by_name: dict[str, Schema] = openapi["components"]["schemas"]
        operations = [one for path in openapi["paths"].values() for one in path.values()]
        self.of_requests = self.within([one.get("requestBody") for one in operations])

    def within(self, part: object) -> list[str]:
        """Return the documents that a part of the OpenAPI document contains, at any depth."""
        found: list[str] = []
        parts = [part]
        for one in parts:  # the list grows
            for name in re.findall(r'"#/components/schemas/(\w+)"', json.dumps(one)):
                if name not in found:
                    found.append(name)
                    parts.append(self.by_name[name])
        return found

    def description(self, document: str) -> str:
        """Return a document's description as one line."""
        return " ".join(self.by_name[document]["description"].split())

    def fields(self, document: str, without: Collection[str] = ()) -> list[Field]:
        """Return the fields of a document."""
        found = []
        for name, whole in self.by_name[document]["properties"].items():
            schema, is_nullable = without_null(whole)
            description = re.sub(r" ?Default: (false|0)\.$", "", schema.get("description", ""))
            is_required = name in self.by_name[document]["required"]
            found.append(Field(name, schema, is_nullable, is_required, description))
        return [field for field in found if field.name not in without]

    def enum(self, source: str) -> Field:
        """Return the field that `source` names as DOCUMENT.FIELD."""
        document, _, name = source.partition(".")
        return next(field for field in self.fields(document) if field.name == name)

    def is_enum(self, source: str, schema: Schema) -> bool:
        """Return whether a schema has the same values as the field that `source` names."""
        return set(self.enum(source).schema["enum"]) == set(schema["enum"])
