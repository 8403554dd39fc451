"""What the service says at rest, compared with the notes of all calls: accounts, bills, alerts and reported
usage.
"""

import asyncio
import time
from collections import Counter, defaultdict
from collections.abc import Awaitable, Callable, Iterable
from typing import Any

from calls.checks import Checks, Seen
from calls.loads import Bill
from calls.model import GRANTS, Register, Step, crossings
from calls.receivers import Receivers
from calls.scripts import HOUR_NS, Desk

from tallymark import AsyncClient
from tallymark_protocol.definitions.voids import voided_place
from tallymark_protocol.messages import LoadList, LoadsResult
from tallymark_protocol.periods.instants import rfc3339

ALWAYS = (0, 2**62)
METRICS = ("calls", "tokens", "hours", "pages")
ONCE, AGAIN = 8, 25  # the thresholds of `tokens`
TOGETHER = 32  # questions at the same time
DELIVERY_SECONDS_MAX = 300.0


async def each[T](items: Iterable[T], ask: Callable[[T], Awaitable[Any]]) -> list[Any]:
    """Ask about each item, some at a time; return the answers in the items' order."""
    room = asyncio.Semaphore(TOGETHER)

    async def one(item: T) -> Any:
        async with room:
            return await ask(item)

    return await asyncio.gather(*(one(item) for item in items))


class Auditor:
    """Reads accounts at rest."""

    def __init__(self, client: AsyncClient) -> None:
        self.client = client
        self._totals: dict[str, dict[str, tuple[int, int]]] = {}
        self._voids: dict[str, str] = {}  # by metric, the code of the events that void others

    async def prepare(self) -> None:
        """Read the totals of all accounts."""
        for metric in METRICS:
            rows = {
                row.account: (row.value.count, row.value.sum)
                async for row in self.client.list_totals(metric, ALWAYS)
            }
            self._totals[metric] = rows
            loads: LoadsResult = await self.client._call(LoadList(metric), LoadsResult, None)
            for load in loads.loads:
                if not load.name and load.code:  # a backup may fall between its creation and its first use
                    self._voids[metric] = load.code

    async def see(self, account: str) -> Seen:
        """Return all that the service says of an account."""
        steps = [
            _step(event, event.metric_code)
            async for event in self.client.list_events(account, *ALWAYS)
            if event.metric_code in (*METRICS, GRANTS)
        ]
        for metric, code in self._voids.items():
            if any(step.metric == metric for step in steps):
                steps += [
                    _step(event, metric)
                    async for event in self.client.list_events(account, *ALWAYS, metric_code=code)
                ]
        found = await self.client.entitlement(account, "credits")
        has_pages = any(step.metric == "pages" for step in steps)
        paper = (await self.client.entitlement(account, "paper")).used if has_pages else 0
        totals = {metric: rows.get(account, (0, 0)) for metric, rows in self._totals.items()}
        return Seen(steps, totals, (found.left, found.used, found.held, found.overage), paper)


def _step(event: Any, metric: str) -> Step:
    place = voided_place(event.properties)
    return Step(
        metric,
        event.value,
        event.id,
        event.properties,
        (event.partition, event.offset),
        event.stored_at_ns,
        event.timestamp_ns,
        None if place is None else place[:2],
    )


class Differences(list[str]):
    """What isn't as it has to be, each with the calls that it is about."""

    def check[T](self, what: str, check: Callable[[], T], story: Callable[[], str] = str) -> T | None:
        """Make a check, and keep what it finds."""
        try:
            return check()
        except (AssertionError, ValueError, KeyError) as error:
            self.append(f"{what}: {type(error).__name__}: {error}\n{story()}")
            return None


def story_of(desk: Desk, seen: Seen) -> str:
    """Return an account's calls and events."""
    calls = sorted(desk.calls, key=lambda call: call.began_ns)
    steps = [f"{step.stored_ns / 1e9:.3f} {step}" for step in sorted(seen.steps, key=lambda step: step.place)]
    return "\n".join(f"    {line}" for line in [*map(str, calls), "the service says:", *steps, str(seen[1:])])


async def audit_accounts(
    auditor: Auditor, desks: list[Desk], rates: Register, differences: Differences
) -> dict[str, Seen]:
    """Compare all accounts with the calls on them; return what the service says of them."""
    await auditor.prepare()
    seen = await each((desk.account for desk in desks), auditor.see)
    for desk, found in zip(desks, seen, strict=True):
        differences.check(
            desk.account,
            lambda desk=desk, found=found: Checks(desk.calls, found).run(rates),
            lambda desk=desk, found=found: story_of(desk, found),
        )
    return {desk.account: found for desk, found in zip(desks, seen, strict=True)}


async def audit_bills(client: AsyncClient, bills: list[Bill], differences: Differences) -> dict[str, int]:
    """Compare all bills with what their programs were told; return by metric which version counts."""
    found = {}
    for bill in bills:
        rest = [row.value.sum async for row in client.list_totals(bill.metric, ALWAYS)]
        now_ns = time.time_ns()
        value = differences.check(
            bill.metric,
            lambda bill=bill, rest=rest, now_ns=now_ns: bill.check(rest, now_ns),
            lambda bill=bill: "\n".join(f"    {call}"[:600] for call in bill.calls),
        )
        (load,) = await client.loads.list(bill.metric) or [None]
        is_applied = load is not None and load.state.name == "APPLIED"
        if value is not None and is_applied != (value > 0):
            differences.append(f"{bill.metric}: {load}, and {value} counts")
        found[bill.metric] = value or 0
    return found


async def audit_alerts(
    client: AsyncClient, seen: dict[str, Seen], receivers: Receivers, differences: Differences
) -> int:
    """Compare the alerts with the events that raise them, and with what the webhook's receiver got.

    Return their number.
    """
    raised: Counter[tuple[tuple[int, int], str]] = Counter()
    ids, since, more = set(), None, True
    while more:
        page = await client.list_alerts(since=since, metric_code="tokens")
        for alert in page:
            raised[(alert.partition, alert.event_offset), alert.threshold_code] += 1
            ids.add(alert.id)
        since, more = page.next, page.more
    wanted = sum((crossings(found.steps, ONCE, AGAIN) for found in seen.values()), Counter())
    if raised != wanted:
        differences.append(f"alerts: {raised - wanted} too many, {wanted - raised} missing")
    got = receivers.alerts.acknowledged
    if not await _wait(lambda: got.keys() >= ids) or got.keys() != ids:
        differences.append(
            f"webhook: {len(ids - got.keys())} of {len(ids)} alerts missing, {len(got.keys() - ids)} unknown"
        )
    return len(ids)


async def audit_usage(
    client: AsyncClient, seen: dict[str, Seen], receivers: Receivers, differences: Differences
) -> int:
    """Compare what the sender has reported with the events that count.

    Return the number of accounts' hours.
    """
    wanted: dict[tuple[str, str], int] = defaultdict(int)
    for account, found in seen.items():
        for step in found.steps:
            if step.metric == "hours":
                hour = rfc3339(step.time_ns // HOUR_NS * HOUR_NS)
                wanted[account, hour] += -step.value if step.voids is not None else step.value
    wanted = {key: value for key, value in wanted.items() if value}

    def reported() -> dict[tuple[str, str], int]:
        return {key: value for key, value in receivers.usage.sums.items() if value}

    receivers.usage.is_reliable = True
    for sender in await client.senders.list():
        await client.senders.resume(
            sender.id
        )  # else it leaves an account whose reports have failed for ten minutes
    if not await _wait(lambda: reported() == wanted):
        pairs = {
            key: (wanted.get(key, 0), reported().get(key, 0)) for key in wanted.keys() | reported().keys()
        }
        wrong = {key: pair for key, pair in pairs.items() if pair[0] != pair[1]}
        told = [
            (sender.paused, sender.last_error, sender.behind, sender.unclear)
            for sender in await client.senders.list()
        ]
        differences.append(
            f"sender: {len(wrong)} hours differ (right, reported): {dict(list(wrong.items())[:9])}; {told}"
        )
    return len(wanted)


async def _wait(condition: Callable[[], bool]) -> bool:
    """Wait for deliveries. Return whether all came."""
    try:
        async with asyncio.timeout(DELIVERY_SECONDS_MAX):
            while not condition():  # noqa: ASYNC110 - other processes deliver
                await asyncio.sleep(0.2)
    except TimeoutError:
        return False
    return True
