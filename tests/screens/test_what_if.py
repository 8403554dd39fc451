"""A product manager asks on a plan's screen who would be hurt by halving the plan."""

import datetime as dt

import pytest

from tallymark import Allowance, Event, Plan

from .test_looks import CLOSE, flaws_of
from .test_plans import OPEN, SCRIPT, submit, world  # noqa: F401

pytestmark = pytest.mark.ci


async def test_halving_a_plan_shows_who_would_be_hurt(world):  # noqa: F811
    client, page, url = world
    start = (await client.entitlement("acme", "api")).as_of - dt.timedelta(days=80)
    for account, pace in (("acme", 300), (SCRIPT, 400), ("initech", 100)):
        await client.subscribe(account, "starter", when=start)
        await client.ingest(
            [Event(account, "calls", pace, start + dt.timedelta(days=day)) for day in range(80)]
        )
    first_day = start + dt.timedelta(days=16)  # 17 times 300 is more than 5,000
    verdict = "2 of 3 accounts would have been worse off"
    await page.go(f"{url}#/plans/starter")
    await page.click("What if…")
    await page.text_with("Nothing is changed")
    await page.fill("api amount", "5000", OPEN)
    await page.click("Replay")
    text = await page.text_with(verdict)
    assert f"{first_day:%Y-%m-%d}" in text
    assert SCRIPT in text
    assert "Usage that was refused isn't stored" in text
    assert "initech" not in await page.run("document.querySelector('.what-if').innerText")
    assert await page.violations() == []
    assert await flaws_of(page) == []
    assert (await client.plans.get("starter")).version == 1

    await submit(page, "Change this plan", "Change the plan", {"api amount": "5000"})
    await page.text_with(verdict)
    await client.plans.update(Plan("starter", {"api": Allowance(5_000)}))
    await submit(page, "Migrate subscribers", "Migrate")
    await page.text_with(verdict)
    await page.run(CLOSE)
    await page.go(f"{url}#/plans")
    tiny = {"code": "tiny", "api includes": "amount", "api amount": "1000", "instead_of": "starter"}
    await submit(page, "New plan", "Create the plan", tiny)
    await page.text_with("3 of 3 accounts would have been worse off")
