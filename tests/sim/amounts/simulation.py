"""Amounts over time while everything fails, among late and repeated changes, voids, sealing, archiving,
spilling and a backup.

Periods are days, and are sealed as in the profile `corrections`. These have to hold:

AMOUNT-1  every total, group, list and running total is that of a plain count over the stored changes, and no
          change is stored twice
AMOUNT-2  a sealed total stays; a change that is timed in a sealed period is stored at the first open instant
AMOUNT-3  a threshold that a total has reached has one alert, and no other threshold has any
"""

from __future__ import annotations

import asyncio
from collections import Counter
from typing import Any

import msgspec

from tallymark import AggType, AlertThreshold, AsyncClient, DimensionFilter, Event, MetricSchema, PeriodType
from tallymark_protocol.periods.boundaries import Period

from ..calls.simulation import Options
from ..corrections.simulation import DAYS, TIMEOUT_S, TODAY_NS, CorrectionSimulation, Deed, _expect, _void
from ..profile import Profile
from ..world.clock import EPOCH_NS
from ..world.loop import SECOND
from .model import as_counted, count, now_of

LEVEL = 1_000  # that each account gets of "alerted" at the start
THRESHOLDS = [
    AlertThreshold(code="soon", value=2 * LEVEL),
    AlertThreshold(code="later", value=7 * LEVEL),
    AlertThreshold(code="never", value=10**6 * LEVEL),
]
SCHEMAS = {
    code: MetricSchema(code=code, period_type=PeriodType.DAY, filters=[DimensionFilter(key="region")], **more)
    for code, more in {
        "stored": {"agg_type": AggType.TIME_SUM, "time_unit": "hour"},
        "seats": {"agg_type": AggType.TIME_AVERAGE},
        "alerted": {"agg_type": AggType.TIME_SUM, "time_unit": "second", "thresholds": THRESHOLDS},
    }.items()
}
CHANGED = ("stored", "seats")


class AmountSimulation(CorrectionSimulation):
    """One run. Call `run` once.

    Attributes:
        moved: how many changes were stored at another time than their own.
    """

    def __init__(self, seed: int, options: Options) -> None:
        super().__init__(seed, options)
        self.moved = 0
        self._answered: dict[str, Any] = {}  # by id the receipt of a change

    async def _prepare(self, client: AsyncClient) -> None:
        for schema in SCHEMAS.values():
            await client.metrics.create(schema, timeout=TIMEOUT_S)
        events = [self._event(code) for code in CHANGED for _ in range(20)]
        events += [Event(account, "alerted", LEVEL) for account in self._accounts]
        assert (await client.ingest(events, timeout=TIMEOUT_S)).ok
        grace_seconds = (EPOCH_NS + self.world.now_ns - TODAY_NS) // SECOND + self.rng.choice((2, 3))
        for code in CHANGED:
            sealed = msgspec.structs.replace(SCHEMAS[code], grace_seconds=grace_seconds)
            await client.metrics.update(sealed, timeout=TIMEOUT_S)
            for account in self._accounts:
                self._sealed[account, code] = (
                    await client.query(account, code, DAYS[0], timeout=TIMEOUT_S)
                ).total

    def _next_step(self, code: str) -> None:
        self._busy.remove(code)

    def _draw_call(self) -> Deed:
        kind = self.rng.random()
        if kind < 0.1:
            event = self.rng.choice(self._voidable())
            self._voided.append(event)
            return lambda client, seconds: _void(client, event, seconds)
        event = (
            self.rng.choice(list(self._sent.values()))
            if kind < 0.4
            else self._event(self.rng.choice(CHANGED))
        )

        async def send(client: AsyncClient, seconds: float) -> None:
            self._answered[str(event.id)] = await client.ingest(event, timeout=seconds)

        return send

    def _event(self, code: str) -> Event:
        event = super()._event(code)
        event = self._sent[str(event.id)] = msgspec.structs.replace(event, value=int(event.value) - 15)
        return event

    async def _check_restored(self, client: AsyncClient) -> None:
        self._answered.clear()  # the backup is older than some receipts
        await self._check(client, {})

    async def _check(self, client: AsyncClient, _steps: Any) -> None:
        voided = {str(event.id) for event in self._voided if await _void(client, event, TIMEOUT_S)}
        for event_id, receipt in self._answered.items():
            _expect(
                "AMOUNT-2", f"the refusals of {event_id}", (receipt.rejected, receipt.conflicts), ([], [])
            )
        for code in CHANGED:
            changes = {account: await self._changes(client, account, code) for account in self._accounts}
            counting = {
                account: [one for one in own if one.id not in voided] for account, own in changes.items()
            }
            await self._check_totals(client, SCHEMAS[code], counting)
        await self._check_alerts(client)

    async def _changes(self, client: AsyncClient, account: Any, code: str) -> list[Event]:
        """Return an account's changes, at the times at which they are stored."""
        stored = [
            one async for one in client.list_events(account, 0, 2**62, metric_code=code, timeout=TIMEOUT_S)
        ]
        ids = Counter(str(one.id) for one in stored)
        _expect("AMOUNT-1", f"the repeated changes of {account}", [one for one in ids if ids[one] > 1], [])
        sent = [self._sent[one] for one in self._answered]
        lost = [
            one.id
            for one in sent
            if (one.account_id, one.metric_code) == (account, code) and one.id not in ids
        ]
        _expect("AMOUNT-1", f"the lost changes of {account}", lost, [])
        for one in stored:
            own_ns: Any = self._sent[str(one.id)].timestamp
            allowed = [own_ns, *(day.start_ns for day in DAYS if day.start_ns > own_ns)]
            _expect("AMOUNT-2", f"whether {one} has a right time", one.timestamp_ns in allowed, True)
            self.moved += one.timestamp_ns != own_ns
        return [
            msgspec.structs.replace(self._sent[str(one.id)], timestamp=one.timestamp_ns) for one in stored
        ]

    async def _check_totals(
        self, client: AsyncClient, schema: MetricSchema, changes: dict[Any, list[Event]]
    ) -> None:
        code, ragged = schema.code, Period(DAYS[1].start_ns + 1_000 * SECOND, TODAY_NS + 1_800 * SECOND)
        for account, own in changes.items():
            sealed = await client.query(account, code, DAYS[0], timeout=TIMEOUT_S)
            _expect("AMOUNT-2", f"the sealed {code} of {account}", sealed.total, self._sealed[account, code])
            running = (await client.query_realtime(account, code, timeout=TIMEOUT_S)).value
            wanted = count(schema, own, TODAY_NS, DAYS[2].end_ns, now_of(running, TODAY_NS, EPOCH_NS))
            _expect("AMOUNT-1", f"the running {code} of {account}", as_counted(running), wanted)
        for period in (DAYS[1], ragged):
            rows = client.list_totals(code, period, group_by="region", timeout=TIMEOUT_S)
            found = {(row.account, row.group["region"]): as_counted(row.value) async for row in rows}
            for account, own in changes.items():
                for region in ("eu", "us"):
                    group = [one for one in own if one.properties["region"] == region]
                    wanted = count(schema, group, period.start_ns, period.end_ns, EPOCH_NS)
                    alone = await client.query(
                        account, code, period, filters={"region": region}, timeout=TIMEOUT_S
                    )
                    both = found.get((str(account), region), (0, 0, 0, False)), as_counted(alone.value)
                    _expect("AMOUNT-1", f"{code} of {account} in {region}, {period}", both, (wanted, wanted))

    async def _check_alerts(self, client: AsyncClient) -> None:
        for account in self._accounts:
            while (  # noqa: ASYNC110 - time alone raises the total
                (await client.query_realtime(account, "alerted", timeout=TIMEOUT_S)).total or 0
            ) < 7 * LEVEL:
                await asyncio.sleep(0.5)
        wanted = sorted((str(account), code) for account in self._accounts for code in ("soon", "later"))
        for _ in range(20):  # a slow look is followed by a long rest
            await asyncio.sleep(1)
            alerts = await client.list_alerts(timeout=TIMEOUT_S)
            if len(alerts) >= len(wanted):
                break
        _expect("AMOUNT-3", "the alerts", sorted((one.account, one.threshold_code) for one in alerts), wanted)
        early = [one for one in alerts if one.value_at_cross < one.threshold_value]
        _expect("AMOUNT-3", "the alerts below their thresholds", early, [])

    def figures(self) -> Counter[str]:
        """Return how much has happened of what only this simulation does."""
        return Counter(moved=self.moved, voided=len(self._voided))


PROFILE = Profile("amounts", AmountSimulation, Options)
