"""What corrections mean, as a plain count.

It knows no offsets of amended events, no cells and no sealed periods.
"""

from __future__ import annotations

from dataclasses import dataclass
from typing import Any, NamedTuple

import msgspec

from tallymark import AggType, Event, OperationType
from tallymark_protocol.periods.boundaries import Period


class Usage(NamedTuple):
    """An event that a program has sent, and where it is stored."""

    account: Any
    event: Event
    partition: int
    offset: int
    load: str


@dataclass(eq=False)
class Fix:
    """A correction: the arguments of its preview, and the terms that the preview has returned."""

    code: str
    name: str
    period: Period
    options: dict[str, Any]
    terms: Any = None

    @property
    def until(self) -> dict[int, int]:
        """By partition, the offset of the preview."""
        return self.terms.until

    def covers(self, usage: Usage) -> bool:
        """Return whether the correction concerns an event."""
        event, options = usage.event, self.options
        return (
            usage.offset < self.until.get(usage.partition, 0)
            and self.period.start_ns <= event.timestamp < self.period.end_ns
            and options["account"] in {None, usage.account}
            and options.get("where", {}).items() <= event.properties.items()
            and str(event.id).startswith(options.get("id_prefix", ""))
            and options.get("load", usage.load) == usage.load
        )

    def amended(self, event: Event) -> Event | None:
        """Return the event in place of another one; None where the correction voids."""
        options = self.options
        if not options.keys() & {"value", "factor", "properties"}:
            return None
        value = options.get("value", event.value) * options.get("factor", 1)
        return msgspec.structs.replace(
            event, value=value, properties=event.properties | options.get("properties", {})
        )


def counted(stored: list[Usage], steps: list[tuple[Fix, bool]]) -> list[Usage]:
    """Return the events that count after some corrections and reverts, as they count, in the order of their
    times.
    """
    found = []
    for usage in sorted(stored, key=lambda one: one.event.timestamp):
        versions: dict[Fix | None, Event | None] = {
            None: usage.event
        }  # by the corrections in force; None: one voids the event
        for fix, is_revert in steps:
            if is_revert:
                versions.pop(fix, None)
            elif fix.covers(usage) and (fix.amended(usage.event) is None or None not in versions.values()):
                versions[fix] = fix.amended([*versions.values()][-1] or usage.event)
        if None not in versions.values():
            found.append(usage._replace(event=[*versions.values()][-1]))
    return found


def total_of(agg: AggType, events: list[Event]) -> int | None:
    """Return the total of events that are in the order of their times."""
    values = [event.value for event in events]
    match agg:
        case AggType.COUNT:
            return len(values)
        case AggType.SUM:
            return sum(values)
        case AggType.MAX:
            return max(values, default=None)
        case AggType.LATEST:
            return values[-1] if values else None
    last = {event.value: event.operation_type for event in events}
    return sum(operation is not OperationType.REMOVE for operation in last.values())
