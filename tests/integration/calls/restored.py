"""The newest backup, served from another folder: whole by itself, and equal to the first server once later
calls are made again.

These calls are made again as docs/reference/backups.md says.
"""

import json
from collections import defaultdict
from pathlib import Path

from calls.audit import ALWAYS, METRICS, Auditor, Differences, each, story_of
from calls.checks import Seen, check_credits
from calls.loads import ACCOUNTS, NAME, ROWS, Bill
from calls.model import GRANTS, SUMS, Account, Place, Register, Step, by_key, name_of
from calls.scripts import Desk
from calls.service import DevServer, command

from tallymark import AggType, AsyncClient, Event, Feature, MetricSchema, PeriodType, TallymarkError

TOGETHER = 1_000  # events that are sent in one call
SETTLED = "credits/job/settled"


class Backup:
    """A backup that was taken.

    Attributes:
        ends: by partition, the offset up to which it has the log.
        began_ns, ended_ns: when it was taken.
    """

    def __init__(self, folder: Path, began_ns: int, ended_ns: int) -> None:
        self.path = max((folder / "backups").glob("*.json"))
        self.began_ns, self.ended_ns = began_ns, ended_ns
        found = json.loads(self.path.read_bytes())
        self.ends = {part["partition"]: part["end"] for part in found["partitions"]}


async def check_restored(
    folder: Path,
    backup: Backup,
    desks: list[Desk],
    seen: dict[str, Seen],
    bills: dict[Bill, int],
    rates: Register,
    feature: Feature,
    differences: Differences,
) -> int:
    """Restore the newest backup, compare it, and make later calls again.

    Return how many accounts the backup has.
    """
    status, text = await command(
        "", "restore", backup.path.parent.parent, "--data-dir", folder / "restored", folder=folder
    )
    if status:
        differences.append(f"restore: status {status}: {text[-2_000:]}")
        return 0
    server = DevServer(folder / "restored", log=folder / "restored.log")
    try:
        await server.start()
        async with AsyncClient(server.addresses, timeout=60.0) as client:
            auditor = Auditor(client)
            await auditor.prepare()
            found = dict(zip(seen, await each(seen, auditor.see), strict=True))
            for desk in desks:
                one, other = found[desk.account], seen[desk.account]
                differences.check(
                    f"restored {desk.account}",
                    lambda one=one, other=other: _check_account(one, other, backup, rates),
                    lambda desk=desk, one=one: story_of(desk, one),
                )
            counting = await _check_bills(client, backup, bills, differences)
            try:
                await Again(client, seen, found).all(bills, counting, feature)
            except (TallymarkError, AssertionError) as error:
                differences.append(f"a call can't be made again: {error!r}")
            status, text = await command(server.addresses[0], "cluster", "end-restore", folder=folder)
            if status:
                differences.append(f"end-restore: status {status}: {text}")
            await _compare(client, seen, bills, differences)
    finally:
        server.kill()
    return sum(bool(one.steps) for one in found.values())


def _check_account(one: Seen, other: Seen, backup: Backup, rates: Register) -> None:
    """Check that a restored account has the events of its log up to the backup's moment, and fits them."""
    wanted = {step for step in map(_frozen, other.steps) if step[0][1] < backup.ends[step[0][0]]}
    assert set(map(_frozen, one.steps)) == wanted, "the restored events are not those of the log"
    settled = {step.id: step for step in other.steps if str(step.id).startswith(SETTLED)}
    there = {step.id for step in one.steps if str(step.id).startswith(SETTLED)}
    assert there in (set(), set(settled)), "half a settlement was restored"
    check_credits(one, rates)


def _frozen(step: Step) -> tuple[Place, str, int, int]:
    return step.place, step.metric, step.value, step.stored_ns


async def _check_bills(
    client: AsyncClient, backup: Backup, bills: dict[Bill, int], differences: Differences
) -> dict[str, int]:
    """Check that each restored bill has one version, with all rows. Return which one counts."""
    known = {schema.code for schema in await client.metrics.list()}
    counting = {}
    for bill in bills:
        if bill.metric in known:
            totals = [row.value.sum async for row in client.list_totals(bill.metric, ALWAYS)]
            value = differences.check(
                f"restored {bill.metric}",
                lambda bill=bill, totals=totals: bill.check_totals(
                    totals, backup.began_ns, backup.ended_ns, "restored"
                ),
                lambda bill=bill: "\n".join(f"    {call}"[:600] for call in bill.calls),
            )
            counting[bill.metric] = value or 0
    return counting


class Again:
    """Makes calls again whose effects a restored server lacks.

    Args:
        client: of the restored server.
        seen: what the first server said of the accounts.
        found: what the restored one says.
    """

    def __init__(self, client: AsyncClient, seen: dict[str, Seen], found: dict[str, Seen]) -> None:
        self._client = client
        self._seen = seen
        self._there = {account: {step.place for step in one.steps} for account, one in found.items()}
        self._voided = {account: Account(one.steps).voided for account, one in found.items()}

    async def all(self, bills: dict[Bill, int], counting: dict[str, int], feature: Feature) -> None:
        """Make all calls again; `counting` has the versions of bills that count without them."""
        await self.define(bills, feature)
        await self.send()
        for bill, value in bills.items():
            await self.load(bill.metric, value, counting.get(bill.metric, 0))
        await self.grant()
        await self.correct()
        await self.redo()

    async def define(self, bills: dict[Bill, int], feature: Feature) -> None:
        """Create the missing metrics, and change the feature again."""
        known = {schema.code for schema in await self._client.metrics.list()}
        for bill in bills:
            if bill.metric not in known:
                await self._client.metrics.create(bill_schema(bill.metric))
        await self._client.features.update(feature)

    async def send(self) -> None:
        """Send all events again.

        Those without ids, which a program can't repeat, are only sent where they are missing.
        """
        events = []
        for account, one in self._seen.items():
            taken_back = {step.voids for step in one.steps if step.is_taken_back}
            for step in one.steps:
                is_sent = step.metric in METRICS and step.voids is None
                if not is_sent or str(step.id).startswith(("amends ", "again ", SETTLED)):
                    continue  # another call stores it, or the same one once the event before it is voided
                is_there = step.place in self._there[account]
                if step.place in taken_back or (is_there and step.id is None):
                    continue
                events.append(
                    Event(account, step.metric, step.value, step.time_ns, step.properties, id=step.id)
                )
        for first in range(0, len(events), TOGETHER):
            receipt = await self._client.ingest(events[first : first + TOGETHER])
            assert not receipt.rejected, f"rejected again: {receipt.rejected[:3]}"

    async def load(self, metric: str, value: int, present: int) -> None:
        """Load the bill again that counted, or revert the one that didn't."""
        loads = self._client.loads
        if value:
            version = await loads.create(metric, NAME, replace=True)
            rows = [(account, row) for account in ACCOUNTS for row in range(ROWS)]
            events = [Event(account, version.code, value, id=f"{account} {row}") for account, row in rows]
            assert (await self._client.ingest(events)).ok
            await loads.apply(metric, NAME, version)
        elif present:
            await loads.revert(metric, NAME)

    async def grant(self) -> None:
        """Make grants again, and settle again what was settled."""

        async def one(account: str) -> None:
            used: dict[str, int] = defaultdict(int)
            is_settled = False
            for step in sorted(self._seen[account].steps, key=lambda step: step.place):
                terms = step.properties
                if str(step.id).startswith(SETTLED):
                    used[step.metric] += step.value if step.metric in SUMS else 1
                elif step.metric == GRANTS and "changes" in terms:
                    await self._client.change_grant(
                        account, "credits", name_of(terms["changes"]), amount=int(terms["amount"])
                    )
                elif step.metric == GRANTS and "ends" not in terms and "holds" not in terms:
                    await self._client.grant(account, "credits", step.value, id=step.id)
                is_settled |= step.id == "job/settled"
            if is_settled:
                await self._client.settle(account, "credits", "job", used)

        await each(
            [account for account, one in self._seen.items() if any(s.metric == GRANTS for s in one.steps)],
            one,
        )

    async def correct(self) -> None:
        """Void and amend the same events."""

        async def one(account: str) -> None:
            steps = self._seen[account].steps
            by_place = {step.place: step for step in steps if step.voids is None}
            by_id = {step.id: step for step in by_place.values()}
            voided = {step.voids for step in steps}
            for step in steps:
                if step.voids is None or step.voids in self._voided[account]:
                    continue
                event = by_place[step.voids]
                is_there = event.place in self._there[account]
                is_amendment = str(event.id).startswith("amends ")
                if not is_there and (is_amendment or step.is_taken_back):
                    # the first event's id stands for its amendment, and cancelled events weren't sent again
                    continue
                named = {"place": event.place} if is_there else {"id": event.id}
                right = by_id.get(f"amends {event.place[0]}:{event.place[1]}")
                if right is None:
                    await self._client.void(account, event.metric, reason="a test", **named)
                    continue
                await self._client.amend(account, event.metric, value=right.value, **named)
                if right.place in voided:
                    await self._client.void(account, event.metric, id=event.id, reason="a test")

        await each(
            [account for account, one in self._seen.items() if any(s.voids is not None for s in one.steps)],
            one,
        )

    async def redo(self) -> None:
        """Send new usage again that came with the id of a voided event."""
        events = []
        for account, one in self._seen.items():
            voided = {step.voids for step in one.steps}
            for (metric, name), steps in by_key(one.steps).items():
                last = steps[-1]
                if last.follows and last.place not in self._there[account] | voided:
                    events.append(Event(account, metric, last.value, id=name))
        assert (await self._client.ingest(events)).ok


def bill_schema(code: str) -> MetricSchema:
    """Return the metric of a bill."""
    return MetricSchema(code=code, agg_type=AggType.SUM, period_type=PeriodType.LIFETIME)


async def _compare(
    client: AsyncClient, seen: dict[str, Seen], bills: dict[Bill, int], differences: Differences
) -> None:
    """Compare all totals with those of the first server."""
    for metric in METRICS:
        rows = {
            row.account: (row.value.count, row.value.sum) async for row in client.list_totals(metric, ALWAYS)
        }
        wrong = {
            account: (one.totals[metric], rows.get(account, (0, 0)))
            for account, one in seen.items()
            if one.totals[metric] != rows.get(account, (0, 0))
        }
        if wrong:
            differences.append(
                f"sent again: {len(wrong)} totals of {metric} differ (right, found): "
                f"{dict(list(wrong.items())[:9])}"
            )
    for bill, value in bills.items():
        totals = {row.value.sum async for row in client.list_totals(bill.metric, ALWAYS)}
        if (totals or {0}) != {value * ROWS}:
            differences.append(f"sent again: {bill.metric} has {totals}, and not {value * ROWS}")
