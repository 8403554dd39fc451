"""Validates a request's path, query parameters and body against its route. Pure."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any, get_type_hints

import msgspec

from tallymark_api.requests.route import Route
from tallymark_api.server.validation_errors import reason_of
from tallymark_documents.problems import problem
from tallymark_documents.values import decimal_decoder
from tallymark_protocol.values.account_names import account_to_read
from tallymark_runtime.http.request import unescaped


class CheckedRoute:
    """A route, with what its requests are checked by."""

    def __init__(self, route: Route) -> None:
        self.route = route
        self.name = f"{route.method} {route.path}"
        self.repeats = route.repeated
        self._parts = route.path.split("/")
        # Parameters that are numbers.
        self._whole = {
            name for name, kind in get_type_hints(route.params).items() if kind in (int, int | None)
        }
        self._repeatable = {name for name, kind in get_type_hints(route.params).items() if kind == list[str]}
        self._no_params = None if _has_required(route.params) else route.params()
        self._decoder = None if route.body is None or route.takes_bytes else decimal_decoder(route.body)

    def match(self, parts: list[str]) -> dict[str, str] | None:
        """Return the path's parameters; None where the path is another."""
        if len(parts) != len(self._parts):
            return None
        found = {}
        for given, wanted in zip(parts, self._parts, strict=True):
            if wanted.startswith("{"):
                found[wanted[1:-1]] = unescaped(given)
            elif given != wanted:
                return None
        return found

    def params(self, query: list[tuple[str, str]]) -> tuple[Any, dict[str, list[str]]]:
        """Return the query parameters, and the filters among them."""
        if self.route.takes_query:
            return query, {}
        if not query and self._no_params is not None:
            return self._no_params, {}
        values: dict[str, Any] = {}
        filters: dict[str, list[str]] = {}
        for name, text in query:
            if self.route.has_filters and name.startswith("filter."):
                filters.setdefault(name.removeprefix("filter."), []).append(text)
            elif name in self._repeatable:
                values.setdefault(name, []).append(text)
            elif name in values:
                raise problem(400, "invalid_argument", f"the parameter {name!r:.60} is given twice")
            elif name == "account" and self.route.method == "GET":
                values[name] = account_to_read(text)
            else:
                values[name] = int(text) if name in self._whole and _is_whole(text) else text
        try:
            return msgspec.convert(values, self.route.params), filters
        except msgspec.ValidationError as error:
            raise problem(
                400,
                "invalid_argument",
                f"the query parameters are invalid: {reason_of(error, self.route.params)}",
            ) from None

    def document(self, body: bytes, headers: Mapping[str, str]) -> Any:
        """Return the document of a body; None where the route reads the body itself.

        Either way its values are bounded.
        """
        most = self.route.values_max
        if most is not None and len(body) > most and self.route.values_in(body, headers) > most:
            raise problem(413, "too_large", f"the body has over {most} values: send less at once")
        if self._decoder is None:
            return None
        if self.route.may_lack_body and not body.strip():
            body = b"{}"
        try:
            return self._decoder.decode(body)
        except msgspec.ValidationError as error:
            reason = reason_of(error, self.route.body)
            raise problem(400, "invalid_argument", f"the body is invalid: {reason}") from None
        except (msgspec.DecodeError, UnicodeDecodeError, RecursionError) as error:
            raise problem(400, "malformed", f"the body is not JSON: {error!s:.300}") from None


def _has_required(params: type[msgspec.Struct]) -> bool:
    return any(field.required for field in msgspec.structs.fields(params))


def _is_whole(text: str) -> bool:
    return text.isascii() and text.isdecimal() and len(text) <= 18
