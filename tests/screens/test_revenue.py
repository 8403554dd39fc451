"""The overview says what was served that nobody pays for."""

import pytest

from tallymark import Event
from tallymark_protocol.rules.missing_rates import UNRATED_SCHEMA

from .test_looks import flaws_of
from .test_plans import SCRIPT, world  # noqa: F401

pytestmark = pytest.mark.ci


async def test_the_card_has_causes_accounts_and_the_lines_that_close_leaks(world):  # noqa: F811
    client, page, url = world
    await client.ingest(
        [Event(SCRIPT, "calls", 1_350), Event("acme", "calls", 7, properties={"tallymark.unchecked": "true"})]
    )
    await client.metrics.create(UNRATED_SCHEMA)
    unrated = {"feature": "api", "kind": "holograms", "model": f"model {SCRIPT}"}
    await client.ingest(Event("acme", UNRATED_SCHEMA.code, 3_000, properties=unrated))
    await page.go(f"{url}#/overview")
    text = await page.text_with("over a hard limit")
    for words in (
        f"{SCRIPT} (1,250)",
        "1 request",
        f"model {SCRIPT}",
        "acme (3,000)",
        "add the sum metric api_holograms",
        "acme (7)",
        "carry_debt = true",
        'on_upgrade = "prorated"',
    ):
        assert words in text
    assert await page.violations() == []
    assert await flaws_of(page) == []
