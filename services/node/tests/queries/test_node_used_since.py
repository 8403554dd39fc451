"""The filter `used_since` of the list of customers never misses a month that has left memory."""

import pytest

from tallymark import InvalidRequestError, Plan

from ..plans.test_node_terms import at, business, soft

__all__ = ["business"]
pytestmark = pytest.mark.ci


async def test_an_instant_before_a_shed_month_is_refused(business):
    async with business("03-01 09:00", Plan("pro", {"api": soft(100)})) as shop:

        async def found(since):
            return [one.account for one in (await shop.customers("api", used_since=at(since))).rows]

        for account in ("acme", "globex"):
            await shop.subscribe(account, "pro")
        await shop.use("acme", 5)
        await shop.move_to("05-04 09:00")
        await shop.use("globex", 5, "04-10 09:00")
        assert sorted(await found("01-01 00:00")) == ["acme", "globex"]
        await shop.move_to("05-07 09:00")
        with pytest.raises(InvalidRequestError, match="used_since must be 2031-04-01T00:00:00Z or later"):
            await found("03-31 23:59")
        assert await found("04-01 00:00") == ["globex"]
