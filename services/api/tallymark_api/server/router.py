"""Finds the route of a request. Of several routes that match, the first in the table wins."""

from __future__ import annotations

from collections.abc import Iterable

from tallymark_api.requests.route import Route
from tallymark_api.server.validation import CheckedRoute
from tallymark_documents.problems import problem
from tallymark_runtime.http.request import Request


class Router:
    """The table of routes."""

    def __init__(self, routes: Iterable[Route]) -> None:
        self._routes = list({route[:2]: CheckedRoute(route) for route in routes}.values())
        self._literal: dict[tuple[str, str], CheckedRoute] = {}  # routes without parameters that were found
        self._plain = {one.route[:2]: one for one in self._routes if one.route.plain is not None}

    def plain_route_of(self, request: Request) -> CheckedRoute | None:
        """Return a request's route if that has batches."""
        return self._plain.get((request.method, request.raw_path))

    def route_of(self, request: Request, headers: dict[str, str]) -> tuple[CheckedRoute, dict[str, str]]:
        """Return a request's route, and the parameters in its path.

        Raises:
            ProblemError: there is no such route. `headers` then has those of the response.
        """
        method = "GET" if request.method == "HEAD" else request.method
        if (literal := self._literal.get((method, request.raw_path))) is not None:
            return literal, {}
        parts = request.raw_path.split("/")
        allowed = []
        for checked in self._routes:
            path = checked.match(parts)
            if path is None:
                continue
            if checked.route.method == method:
                if not path:
                    self._literal[method, request.raw_path] = checked
                return checked, path
            allowed += ["GET", "HEAD"] if checked.route.method == "GET" else [checked.route.method]
        if not allowed:
            raise problem(404, "not_found", f"there is no path {request.path!r:.100}: see /docs")
        headers["Allow"] = ", ".join(allowed)
        raise problem(405, "method_not_allowed", f"{request.path:.100} takes {', '.join(allowed)}")
