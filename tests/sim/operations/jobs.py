"""The jobs of the profile `operations`.

Each has metrics of its own, and says which states these may ever show.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any

import msgspec

from tallymark import AggType, AsyncClient, Draw, Event, EventSource, Feature, MetricSchema, PeriodType
from tallymark_protocol import messages
from tallymark_protocol.periods.boundaries import ALL_TIME, DAY_NS, HOUR_NS
from tallymark_protocol.values.identifiers import encode_event_id

ACCOUNTS = (500, 501, 502, 503)

Totals = dict[tuple[str, int], int]  # by metric and account


def each(**totals: int) -> Totals:
    """Return a state in which all accounts have the same totals."""
    return {(code, account): total for code, total in totals.items() for account in ACCOUNTS}


async def _create(
    client: AsyncClient, code: str, agg: AggType = AggType.SUM, source: str = ""
) -> MetricSchema:
    counted = EventSource(metric=source) if source else None
    return await client.metrics.create(
        MetricSchema(code=code, agg_type=agg, period_type=PeriodType.DAY, source=counted)
    )


class Job:
    """Some operations, one after the other.

    Attributes:
        codes: the metrics that are exported together.
        states: their totals at the start, and after each operation.
        requests: of the operations.
        ended: how many of them have ended.
    """

    codes: Sequence[str] = ()
    states: Sequence[Totals] = ()
    requests: Sequence[Any] = ()
    ended = 0

    def __init__(self, now_ns: int) -> None:
        self.used_ns = (
            now_ns // HOUR_NS * HOUR_NS - 3 * HOUR_NS
        )  # the time of all usage: senders report that hour

    async def _use(self, client: AsyncClient, code: str, *values: int, days_ago: int = 0) -> None:
        at_ns = self.used_ns - days_ago * DAY_NS
        events = [
            Event(account, code, value, at_ns, id=str(value)) for account in ACCOUNTS for value in values
        ]
        assert (await client.ingest(events)).ok

    async def _staged(self, client: AsyncClient, code: str, name: str, value: int) -> str:
        version = (await client.loads.create(code, name, replace=True)).code
        await self._use(client, version, value)
        return version

    async def prepare(self, client: AsyncClient) -> None:
        """Create the metrics and the requests."""
        raise NotImplementedError

    async def problem(self, client: AsyncClient, ended: int) -> str:
        """Return what is wrong beside the totals, after so many operations; "" for nothing."""
        return ""


class Replacing(Job):
    """A load takes the place of events, the correction is reverted, and another load takes their place."""

    codes = ("cost",)
    states = (each(cost=100), each(cost=90), each(cost=100), each(cost=80))

    async def prepare(self, client: AsyncClient) -> None:
        await _create(client, "cost")
        await self._use(client, "cost", 60, 40)
        terms = (await client.corrections.preview("cost", ALL_TIME)).terms
        first, second = [
            messages.CorrectRequest(
                msgspec.structs.replace(terms, name=name, with_load=name),
                await self._staged(client, "cost", name, value),
            )
            for name, value in (("first", 90), ("second", 80))
        ]
        self.requests = first, messages.RevertRequest("cost", "first"), second


class Loading(Job):
    """A file with two metrics is loaded, and replaced."""

    codes = ("cpu", "ram")
    states = ({}, each(cpu=1, ram=10), each(cpu=2, ram=20))

    async def prepare(self, client: AsyncClient) -> None:
        for code in self.codes:
            await _create(client, code)
        self.requests = [
            messages.LoadsRequest(
                "file",
                {
                    code: await self._staged(client, code, "file", state[code, ACCOUNTS[0]])
                    for code in self.codes
                },
            )
            for state in self.states[1:]
        ]


class Voiding(Job):
    """An event is voided that a second metric has to be counted again for."""

    codes = ("gb", "peak")
    states = (each(gb=12, peak=7), each(gb=12, peak=7) | {("gb", ACCOUNTS[0]): 5, ("peak", ACCOUNTS[0]): 5})

    async def prepare(self, client: AsyncClient) -> None:
        await _create(client, "gb")
        await _create(client, "peak", AggType.MAX, "gb")
        await self._use(client, "gb", 5, 7)
        name = messages.EventName(ACCOUNTS[0], "gb", [encode_event_id("7")])
        self.requests = [messages.VoidRequest(messages.EventVoid(name))]


class Backfilling(Job):
    """A metric gets the earlier events of another one."""

    codes = ("copied",)
    states = ({}, each(copied=6))
    requests = (messages.BackfillRequest("copied"),)

    async def prepare(self, client: AsyncClient) -> None:
        await _create(client, "calls")
        await self._use(client, "calls", 1, 2, 3)
        await _create(client, "copied", source="calls")


class Joining(Job):
    """An account with credits is joined into another one, and separated again."""

    requests = (messages.JoinRequest(600, 601), messages.SeparateRequest(600, 1))
    _LEFT = ([47, 5], [0, 52], [47, 5])

    async def prepare(self, client: AsyncClient) -> None:
        await _create(client, "spent")
        await client.features.create(Feature("credits", [Draw("spent")]))
        for account, amount in ((600, 40), (600, 7), (601, 5)):
            await client.grant(account, "credits", amount, id=str(amount))

    async def problem(self, client: AsyncClient, ended: int) -> str:
        left = [(await client.entitlement(account, "credits")).left for account in (600, 601)]
        return "" if left == self._LEFT[ended] else f"the accounts have {left} credits left"


class Backdating(Job):
    """One of two lowered rates is dated back for the usage of all partitions."""

    async def prepare(self, client: AsyncClient) -> None:
        await _create(client, "images")
        await _create(client, "clips")
        await client.features.create(Feature("studio", [Draw("images", 10), Draw("clips", 10)]))
        for account in ACCOUNTS:
            await client.grant(account, "studio", 100, starts_at=self.used_ns, id="pack")
        await self._use(client, "images", 1, 2)
        await self._use(client, "clips", 1)
        cheaper = Feature("studio", [Draw("images", 4), Draw("clips", 8)])
        found = (await client._call(messages.FeatureList(), messages.FeaturesResult, None)).found["studio"]
        self.requests = [messages.BackdateRequest(cheaper, found, self.used_ns, only=["images:all"])]

    async def problem(self, client: AsyncClient, ended: int) -> str:
        left = {(await client.entitlement(account, "studio")).left for account in ACCOUNTS}
        return "" if left == {78 if ended else 60} else f"the accounts have {left} credits left"


class Settling(Job):
    """An invoice settles adjustments of all partitions."""

    async def prepare(self, client: AsyncClient) -> None:
        schema = await _create(client, "sealed")
        await self._use(client, "sealed", 3, days_ago=2)
        await client.metrics.update(msgspec.structs.replace(schema, grace_seconds=0))
        await client.corrections.apply(await client.corrections.preview("sealed", ALL_TIME), "wrong")
        ids = [one.id for one in await client.adjustments.list("sealed")]
        self.requests = [messages.SettleRequest({"sealed": ids}, None, messages.Settlement("invoice", "run"))]

    async def problem(self, client: AsyncClient, ended: int) -> str:
        count = len(await client.adjustments.list("sealed"))
        return "" if count == (0 if ended else len(ACCOUNTS)) else f"{count} adjustments are open"


class Erasing(Job):
    """An account is erased."""

    requests = (messages.EraseRequest(700),)

    async def prepare(self, client: AsyncClient) -> None:
        await _create(client, "visits")
        assert (await client.ingest(Event(700, "visits", id="personal"))).ok

    async def problem(self, client: AsyncClient, ended: int) -> str:
        found = [one.is_finished for one in await client.accounts.erasures()]  # the list finishes no erasure
        return "" if found == [True] * ended else f"whether erasures are finished: {found}"


JOBS = (Replacing, Loading, Voiding, Backfilling, Joining, Backdating, Settling, Erasing)
