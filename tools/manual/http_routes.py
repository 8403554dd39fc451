"""The page on the HTTP routes, from the route table and the OpenAPI document."""

from collections.abc import Iterator
from typing import Any

from tallymark_api.pages.openapi import describe
from tallymark_api.route_table import ROUTES
from tools.manual.markdown import table


def _type(schema: dict[str, Any]) -> str:
    if "$ref" in schema:
        name = schema["$ref"].rpartition("/")[2]
        return f"[{name}](#{name.lower()})"
    if "enum" in schema:
        return ", ".join(f"`{value}`" for value in schema["enum"])
    if choices := schema.get("anyOf") or schema.get("oneOf"):
        return " or ".join(map(_type, choices))
    kind = schema.get("type", "any")
    if kind == "array" and isinstance(schema.get("items"), dict):
        return f"list of {_type(schema['items'])}"
    return kind if isinstance(kind, str) else " or ".join(kind)


def _meaning(schema: dict[str, Any]) -> str:
    own: str = schema.get("description", "")
    return own or " ".join(filter(None, map(_meaning, schema.get("anyOf", ()))))


def _content(part: dict[str, Any]) -> str:
    return " or ".join(
        dict.fromkeys(_type(one.get("schema", {})) for one in part.get("content", {}).values())
    )


def page() -> Iterator[str]:
    """Yield the page's blocks."""
    document = describe(ROUTES, "")
    yield "# HTTP routes"
    yield (
        "All routes and their JSON documents. [HTTP](http.md) explains retries, periods, numbers and "
        "errors. Fields and parameters in **bold** are required."
    )
    yield "## Routes"
    for route in ROUTES:
        operation = document["paths"][route.path][route.method.lower()]
        yield f"### {route.method} {route.path}"
        rights = " or ".join(f"`{right.name.lower()}`" for right in route.permit.rights)
        yield f"{route.summary}. {route.description}".strip()
        facts = [f"- Right: {rights}" + (", or a customer token" if route.permit.for_customers else "")]
        if "requestBody" in operation:
            facts.append(f"- Body: {_content(operation['requestBody'])}")
        facts += [
            f"- Status {status}: {_content(operation['responses'][str(status)]) or 'no body'}"
            for status in route.answers
        ]
        yield "\n".join(facts)
        rows = [
            (
                _name(one["name"], one.get("required")),
                _type(one["schema"]),
                _meaning(one) or _meaning(one["schema"]),
            )
            for one in operation.get("parameters", ())
            if one["in"] == "query"
        ]
        if rows:
            yield table(("parameter", "type", "meaning"), rows)
    yield "## Documents"
    for name, schema in sorted(document["components"]["schemas"].items()):
        yield f"### {name}"
        yield " ".join(schema.get("description", "").split())
        rows = [
            (_name(field, field in schema.get("required", ())), _type(one), _meaning(one))
            for field, one in schema.get("properties", {}).items()
        ]
        yield table(("field", "type", "meaning"), rows)


def _name(name: str, is_required: object) -> str:
    return f"**`{name}`**" if is_required else f"`{name}`"
