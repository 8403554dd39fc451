"""`tallymark recount`: count one total again from the server's raw events."""

from __future__ import annotations

from typing import TYPE_CHECKING, Any

import click

from tallymark_node.cli import parse
from tallymark_node.cli.common import (
    ACCOUNT,
    LOCAL_INSTANT,
    STATUS_REFUSED,
    Options,
    Units,
    client_command,
    connected,
    metric,
)
from tallymark_node.cli.period import PERIODS_SHOWN, PeriodName, choose_period
from tallymark_protocol.aggregations import Aggregation

if TYPE_CHECKING:
    from collections.abc import Mapping

    from tallymark import Refused

PAGE = 10_000


class Recount:
    """Computes a total's fields from single events.

    Memory is bounded, except for COUNT_UNIQUE, which needs every different value of the period.

    Args:
        aggregation: the metric's.
        ordered: the order of events by time, as in `Usage.ordered`.
    """

    def __init__(self, aggregation: Aggregation, ordered: Mapping[int, tuple[int, int]]) -> None:
        self._ordered = ordered
        self._is_unique = aggregation.counts_distinct
        self._is_count = not aggregation.has_values
        self.count = 0
        self.sum = 0
        self.min: int | None = None
        self.max: int | None = None
        self.last_value: int | None = None
        self._last: tuple[int, ...] = ()  # the sort key of the latest event
        self._members: dict[int | str, tuple[tuple[int, ...], bool]] = {}

    def _place(self, event: Any) -> tuple[int, ...]:
        """Return the sort key of an event, from the earliest to the latest."""
        time, offset = event.timestamp_ns, event.offset
        ordered_from, since = self._ordered.get(event.partition, (offset + 1, time))
        if offset >= ordered_from:
            return min(time, event.stored_at_ns), 1, offset
        return min(time, since), 0, time, offset

    def take(self, event: Any) -> None:
        """Count an event."""
        from tallymark import OperationType

        self.count += 1
        at = self._place(event)
        if self._is_unique:
            before = self._members.get(event.value)
            if before is None or before[0] < at:
                removes = event.operation_type is OperationType.REMOVE
                self._members[event.value] = (at, removes)
            return
        if not self._is_count:
            self.sum += event.value
            self.min = event.value if self.min is None else min(self.min, event.value)
            self.max = event.value if self.max is None else max(self.max, event.value)
        if at > self._last:
            self._last = at
            self.last_value = None if self._is_count else event.value

    @property
    def unique(self) -> int:
        """The number of distinct values that are there."""
        return sum(1 for _, removed in self._members.values() if not removed)

    def facts(self) -> dict[str, Any]:
        """Return the total's fields for the metric's aggregation."""
        if self._is_unique:
            return {"count": self.count, "unique": self.unique}
        if self._is_count:
            return {"count": self.count}
        return {
            "count": self.count,
            "sum": self.sum,
            "min": self.min,
            "max": self.max,
            "last_value": self.last_value,
        }


_COUNTS = frozenset({"count", "unique"})  # fields without a unit


@click.command(short_help="Count one total again from raw events, and compare.")
@click.argument("account", type=ACCOUNT)
@click.argument("code", metavar="METRIC")
@click.option("--period", type=PeriodName(), metavar=PERIODS_SHOWN, help="As for `usage`. [default: current]")
@click.option(
    "--from", "start_ns", type=LOCAL_INSTANT, metavar="WHEN", help=f"Start of a range: {parse.LOCAL_HELP}."
)
@click.option("--to", "end_ns", type=LOCAL_INSTANT, metavar="WHEN", help="End of the range (exclusive).")
@click.option("--events", "with_events", is_flag=True, help="List the events that were counted.")
@click.option("--scaled", is_flag=True, help="Show values with six decimals. [default: as the metric says]")
@client_command
async def recount(
    options: Options,
    account: int | str,
    code: str,
    period: str | None,
    start_ns: int | None,
    end_ns: int | None,
    with_events: bool,
    scaled: bool,
) -> int | None:
    """Count one total again from raw events, and compare it with the running total.

    Both are as of the same offset of the log. The output also has the number of the range's events that were refused
    as duplicates or rejected, as far back as the log reaches, because the archive has only accepted events. Events
    that the SDK or a gateway refused never reached the log. Exit status: 0 the totals are the same; 1 they differ.
    """
    from tallymark_node import output
    from tallymark_node.cli.events import event_json, event_row

    choose_period(period, start_ns, end_ns, with_units=False)  # as in `usage`
    async with connected(options) as client:
        schema = await metric(client, code)
        bounds = choose_period(period, start_ns, end_ns, with_units=False, zone=schema.time_zone)
        answer = await client.query(account, code, bounds, alone=True)
        number = await client.account_number(account)
        units = Units([schema], scaled=scaled)
        counted = Recount(schema.aggregation, answer.ordered)
        rows: list[tuple[str, ...]] = []
        listed = output.LongList("events")
        stored = client.list_events(
            account, answer.period.start_ns, answer.period.end_ns, metric_code=code, page_size=PAGE
        )
        voided = {
            (one.event.partition, one.event.offset)
            async for one in client.list_voided(
                account, code, start=answer.period.start_ns, end=answer.period.end_ns
            )
        }
        async for event in stored:
            if event.offset >= answer.as_of.get(event.partition, 0):
                continue  # the event came after the total
            if (event.partition, event.offset) in voided:
                continue
            counted.take(event)
            if with_events and options.as_json:
                listed.add(event_json(event, units))
            elif with_events:
                rows.append(event_row(event, units))
        refused = await client.refused(account, code, answer.period.start_ns, answer.period.end_ns)
    recounted = counted.facts()
    if voided:  # a total from which something is subtracted has no greatest, smallest or last value
        recounted |= {name: None for name in recounted if getattr(answer.value, name) is None}
    running = {name: getattr(answer.value, name) for name in recounted}
    if not recounted["count"]:
        running = {
            name: running[name] or recounted[name] for name in running
        }  # without events a field may be 0 or None
    differs = [name for name in recounted if running[name] != recounted[name]]
    if options.as_json:
        document = {
            "account": str(account),
            **output.exact(account_id=number),
            "metric": code,
            "start": output.iso(answer.period.start_ns),
            "end": output.iso(answer.period.end_ns),
            "as_of": {str(number): offset for number, offset in answer.as_of.items()},
            "running": _plain(running, units.of(code)),
            "recounted": _plain(recounted, units.of(code)),
            "differs": differs,
            "refused": {
                "duplicates": refused.duplicates,
                "rejected": {reason.name: count for reason, count in refused.rejected.items()},
                "since": None if refused.since is None else refused.since.isoformat(),
            },
        }
        if with_events:
            listed.end(document)
        else:
            output.document(document)
    else:
        if rows:
            output.table(("time (UTC)", "metric", "value", "properties", "id", "offset"), rows, numbers={2})
        compared = [
            (
                name,
                *(
                    output.number(found[name], 0 if name in _COUNTS else units.of(code))
                    for found in (running, recounted)
                ),
                "differs" if name in differs else "",
            )
            for name in recounted
        ]
        output.table(("", "running", "recounted", ""), compared, numbers={1, 2})
        output.line("they differ" if differs else "they are the same")
        output.line(_told(refused))
    return STATUS_REFUSED if differs else None


def _told(refused: Refused) -> str:
    """Return in a sentence the events that were sent for the period and aren't in the total."""
    from tallymark_node import output

    parts = [f"duplicates: {output.number(refused.duplicates)}"]
    parts += [f"{reason.name}: {output.number(count)}" for reason, count in refused.rejected.items()]
    if not refused.rejected:
        parts.append("rejected: 0")
    if refused.since is None:
        return f"not stored, and not counted: {', '.join(parts)}"
    since = refused.since.strftime("%Y-%m-%d %H:%M:%S")
    return f"not stored, and not counted, since {since} UTC: {', '.join(parts)}; the earlier log is gone"


def _plain(facts: dict[str, int | None], decimals: int) -> dict[str, Any]:
    from tallymark_node import output

    return output.exact(
        **{name: output.plain(value, 0 if name in _COUNTS else decimals) for name, value in facts.items()}
    )
