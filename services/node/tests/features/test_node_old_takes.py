"""A take that is older than its grant's last two windows states no balance, and loses no usage."""

import pytest

from tallymark import Allowance, Event, Plan

from ..plans.test_node_terms import at, business

__all__ = ["business"]
pytestmark = pytest.mark.ci

PLAN = Plan("pro", {"api": Allowance(100)})


async def test_an_old_take_under_a_soft_limit_is_stored_and_reports_no_overage(business):
    async with business("03-01 09:00", PLAN) as shop:
        await shop.grant("acme", "api", 100, every="month", limit="soft")
        await shop.move_to("05-10 09:00")
        old, present = await shop.take_all(
            [Event("acme", "calls", 10, at("03-15 09:00")), Event("acme", "calls", 30)]
        )
        assert [(one.allowed, one.left, one.over) for one in (old, present)] == [
            (True, None, 0),
            (True, 70, 0),
        ]
        march = await shop.entitlement("acme", "api", period="2031-03")
        assert (march.included, march.over) == (10, 0)


async def test_the_retry_of_a_stored_take_is_allowed_when_it_has_become_too_old(business):
    async with business("03-01 09:00", PLAN) as shop:
        await shop.grant("acme", "api", 100, every="day")
        await shop.move_to("03-01 11:00")
        job = Event("acme", "calls", 10, at("03-01 10:00"), id="job")
        assert all(await shop.take_all([job]))
        await shop.move_to("03-05 09:00")
        (again,) = await shop.take_all([job])
        assert (again.allowed, again.left, again.message) == (True, None, "")
