"""Generates the OpenAPI 3.1 document from the routes and their request and response types."""

from __future__ import annotations

from typing import Any, Final

import msgspec

from tallymark_api import limits
from tallymark_api.requests.route import Repeats, Route
from tallymark_documents.fields.schemas import schema_components
from tallymark_documents.problems import TITLES, Problem
from tallymark_documents.warnings import WarningOut

_REF: Final = "#/components/schemas/{name}"
_JSON: Final = "application/json"
# Any route may answer with most of these statuses.
_PROBLEMS: Final = (400, 401, 403, 404, 408, 409, 413, 422, 429, 500, 503)


def describe(routes: list[Route], version: str) -> dict[str, Any]:
    """Return the OpenAPI document of routes."""
    kinds: list[Any] = [Problem, WarningOut]
    for route in routes:
        kinds += [kind for kind in (route.body, *route.answers.values()) if kind not in (None, bytes)]
    schemas, components = schema_components(kinds, _REF)
    for component in components.values():
        for field in component.get("properties", {}).values():
            _describe_default(field)
    by_kind: list[tuple[Any, dict[str, Any]]] = list(zip(kinds, schemas, strict=True))

    def schema_of(kind: Any) -> dict[str, Any]:
        return next(schema for known, schema in by_kind if known is kind)

    for route in routes:
        if route.warns:
            name = schema_of(route.answers[200])["$ref"].rpartition("/")[2]
            components[name]["properties"]["warnings"] = {
                "description": "Only if the request is probably a mistake.",
                "type": "array",
                "items": schema_of(WarningOut),
            }

    def content(kind: Any, media: str = _JSON) -> dict[str, Any]:
        return {media: {"schema": schema_of(kind)}}

    def response(route: Route, kind: Any) -> dict[str, Any]:
        if kind is None:
            return {"description": "Done"}
        if kind is bytes:
            return {
                "description": "The file.",
                "content": {route.answer_media: {"schema": {"type": "string"}}},
            }
        return {"description": " ".join((kind.__doc__ or "").split()), "content": content(kind)}

    problems = {
        str(status): {"description": TITLES[status], "content": content(Problem, "application/problem+json")}
        for status in _PROBLEMS
    }
    paths: dict[str, dict[str, Any]] = {}
    for route in routes:
        operation: dict[str, Any] = {
            "operationId": route.handler.__name__,
            "summary": route.summary,
            "parameters": _parameters(route),
            "responses": {
                **{str(status): response(route, kind) for status, kind in route.answers.items()},
                **{status: answer for status, answer in problems.items() if int(status) not in route.answers},
            },
        }
        if route.description:
            operation["description"] = route.description
        if route.body is not None:
            body = (
                {route.media: {"schema": _BINARY}}
                if route.body is bytes
                else content(route.body, route.media)
            )
            operation["requestBody"] = {"required": not route.may_lack_body, "content": body}
        paths.setdefault(route.path, {})[route.method.lower()] = operation
    return {
        "openapi": "3.1.0",
        "info": {
            "title": "Tallymark",
            "version": version,
            "description": "Usage metering that counts exactly.",
            "license": {"name": "Apache-2.0", "identifier": "Apache-2.0"},
        },
        "servers": [{"url": "."}],  # the document's own folder, which may be a path of a proxy
        "paths": paths,
        "components": {"schemas": components, "securitySchemes": {"key": _BEARER}},
        "security": [{"key": []}, {}],  # a cluster may ask for no key
    }


def _describe_default(field: dict[str, Any]) -> None:
    """Move a field's default into its description: generators treat a field with a default as required."""
    default = field.pop("default", None)
    if default not in (None, "", [], {}):
        said = f"Default: {msgspec.json.encode(default).decode()}."
        field["description"] = f"{field.get('description', '')} {said}".strip()


_BINARY: Final = {"type": "string", "format": "binary"}
_BEARER: Final = {"type": "http", "scheme": "bearer", "description": "A key, or a customer token."}
_FILTERS: Final[dict[str, Any]] = {
    "name": "filters",
    "in": "query",
    "required": False,
    "style": "form",
    "explode": True,  # each entry is a parameter of its own
    "schema": {
        "type": "object",
        "propertyNames": {"pattern": r"^filter\."},
        "additionalProperties": {"type": "string"},
    },
    "description": 'Only events with these dimension values, as in {"filter.region": "eu"}.',
}
_KEY: Final[dict[str, Any]] = {
    "name": "Idempotency-Key",
    "in": "header",
    "required": False,
    "schema": {"type": "string", "maxLength": limits.KEY_BYTES_MAX},
    "description": "Makes retries safe: requests with the same key take effect once.",
}


def _parameters(route: Route) -> list[dict[str, Any]]:
    found: list[dict[str, Any]] = [
        {"name": part[1:-1], "in": "path", "required": True, "schema": {"type": "string"}}
        for part in route.path.split("/")
        if part.startswith("{")
    ]
    schema = schema_components([route.params], _REF)[1][route.params.__name__]
    for name, field in schema["properties"].items():
        described = dict(field)
        entry = {"name": name, "in": "query", "required": name in schema["required"], "schema": described}
        if "description" in described:
            entry["description"] = described.pop("description")
        found.append(entry)
    if route.has_filters:
        found.append(_FILTERS)
    if route.repeated is not Repeats.HARMLESS:
        found.append(_KEY)
    return found
