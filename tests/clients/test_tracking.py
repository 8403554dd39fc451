"""`track`, the outbox and local takes of the JavaScript client. The Go client's tests of them run in test_go.py."""

import re

import pytest

from .conftest import ADMIN
from .javascript import PACKAGE, run

pytestmark = pytest.mark.ci


@pytest.mark.parametrize(("file", "count"), [("track", 16)])
async def test_the_clients_own_tests_pass(address, file, count):
    output = await run("node", f"test/{file}.test.js", cwd=PACKAGE, TALLYMARK_URL=address, TALLYMARK_KEY=ADMIN)
    assert re.search(rf"\bpass {count}\b", output), output
