"""Renders the OpenAPI document as the HTML page `/docs`. The page loads no other resources."""

from __future__ import annotations

import json
from html import escape
from typing import Any, Final

SECURITY: Final = (
    "default-src 'none'; style-src 'unsafe-inline'; frame-ancestors 'none'; base-uri 'none'; form-action "
    "'none'"
)
_STYLE: Final = """
:root { color-scheme: light dark; --line: #8884; --soft: #8882; }
body { font: 16px/1.5 system-ui, sans-serif; max-width: 60rem; margin: 2rem auto; padding: 0 1rem; }
code, pre { font: 14px/1.5 ui-monospace, monospace; }
pre { background: var(--soft); padding: .75rem; overflow-x: auto; border-radius: 6px; }
section { border-top: 1px solid var(--line); padding: 1rem 0; }
h2 code { font-size: 1.1rem; } h2 b { display: inline-block; min-width: 5rem; }
table { border-collapse: collapse; width: 100%; }
td { border-top: 1px solid var(--line); padding: .3rem .6rem .3rem 0; vertical-align: top; }
"""


def docs_page(document: dict[str, Any]) -> str:
    """Return the page for an OpenAPI document."""
    parts = [
        "<!doctype html><html lang=en><meta charset=utf-8><meta name=viewport content='width=device-width'>",
        f"<title>Tallymark API</title><style>{_STYLE}</style><h1>Tallymark API</h1>",
        "<p>The same as a document for programs: <a href=openapi.json>openapi.json</a> (OpenAPI 3.1). ",
        "Errors are <code>application/problem+json</code>.</p>",
    ]
    for path, methods in document["paths"].items():
        for method, operation in methods.items():
            parts.append(_operation(method, path, operation))
    parts.append("<h2>Documents</h2>")
    for name, schema in document["components"]["schemas"].items():
        text = escape(json.dumps(schema, indent=2, ensure_ascii=False))
        parts.append(
            f"<section id={escape(name, quote=True)}><h3>{escape(name)}</h3><pre>{text}</pre></section>"
        )
    return "".join(parts)


def _operation(method: str, path: str, operation: dict[str, Any]) -> str:
    rows = "".join(
        f"<tr><td><code>{escape(item['name'])}</code>{' (required)' if item['required'] else ''}"
        f"<td>{escape(item.get('description', ''))}"
        for item in operation["parameters"]
    )
    named = [
        _named(content)
        for content in (operation.get("requestBody", {}), operation["responses"].get("200", {}))
    ]
    links = "".join(
        f"<p>{label}: {text}</p>" for label, text in zip(("Takes", "Answers"), named, strict=True) if text
    )
    return (
        f"<section><h2><b>{method.upper()}</b> "
        f"<code>{escape(path)}</code></h2><p>{escape(operation['summary'])}. "
        f"{escape(operation.get('description', ''))}</p>"
        f"{f'<table>{rows}</table>' if rows else ''}{links}</section>"
    )


def _named(content: dict[str, Any]) -> str:
    """Return links to the documents that a request or an answer has."""
    found = json.dumps(content.get("content", {}))
    names = [part.split('"')[0] for part in found.split("#/components/schemas/")[1:]]
    return " or ".join(
        f"<a href='#{escape(name, quote=True)}'>{escape(name)}</a>" for name in dict.fromkeys(names)
    )
