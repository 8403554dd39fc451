"""The pytest fixture `tallymark_server`, and the marker that gives it arguments.

pytest finds this module by its entry point.
"""

from __future__ import annotations

from collections.abc import Iterator
from typing import Any

import pytest

from tallymark.testing.server import Server, find_definitions


def pytest_configure(config: pytest.Config) -> None:
    """Register the marker."""
    config.addinivalue_line(
        "markers",
        "tallymark(definitions=…, start=…, **settings): the arguments of the fixture tallymark_server",
    )


@pytest.fixture
def tallymark_server(request: pytest.FixtureRequest) -> Iterator[Server]:
    """A real, empty Tallymark server with a test clock and the nearest tallymark.toml above the test."""
    arguments: dict[str, Any] = {"definitions": True}
    for marker in reversed([*request.node.iter_markers("tallymark")]):  # the test's own marker wins
        if marker.args:
            raise pytest.UsageError(
                'the marker tallymark takes only named arguments, such as start="2027-01-01"'
            )
        arguments |= marker.kwargs
    given, folder = arguments.pop("definitions"), request.path.parent
    path = find_definitions(folder) if given is True else given and folder / given
    with Server(path or False, **arguments) as server:
        yield server
