"""Meter seats: how many people hold a seat now, and how many distinct people were active in a month.

`seats` is a set that never resets: a join adds a member, and a leave removes the member. Its period is
LIFETIME, so the running total is the number of people who hold a seat now. `members_active` is a monthly set:
a person who was active at least once counts once. Both counts are exact. They depend on the event times of
joins and leaves, not on the order of arrival.

Run it against a server (`tallymark dev`): python examples/seats.py [host:port]
"""

from __future__ import annotations

import datetime as dt
import os
import sys

from tallymark import (
    AggType,
    AlreadyExistsError,
    Client,
    Event,
    MetricSchema,
    OperationType,
    Period,
    PeriodType,
    UniqueType,
)

SEATS = MetricSchema(
    code="seats",
    agg_type=AggType.COUNT_UNIQUE,
    unique_type=UniqueType.STRING,
    period_type=PeriodType.LIFETIME,
)
ACTIVE = MetricSchema(
    code="members_active",
    agg_type=AggType.COUNT_UNIQUE,
    unique_type=UniqueType.STRING,
    period_type=PeriodType.CALENDAR,
)
TEAM = 1001


def at(month: int, day: int, hour: int = 9) -> dt.datetime:
    """Return a time in 2025."""
    return dt.datetime(2025, month, day, hour, tzinfo=dt.UTC)


def join(member: str, when: dt.datetime) -> Event:
    """Return the event that gives a member a seat."""
    return Event(TEAM, SEATS.code, member, when, operation_type=OperationType.ADD, id=f"join/{member}/{when}")


def leave(member: str, when: dt.datetime) -> Event:
    """Return the event that releases a member's seat."""
    return Event(
        TEAM, SEATS.code, member, when, operation_type=OperationType.REMOVE, id=f"leave/{member}/{when}"
    )


def active(member: str, when: dt.datetime) -> Event:
    """Return the event that marks a member as active. One event per day is enough."""
    return Event(TEAM, ACTIVE.code, member, when, id=f"{member}/{when:%Y-%m-%d}")


def main(address: str) -> dict[str, int | None]:
    """Run the example against the server at `address`; return the numbers that it prints."""
    with Client([address]) as client:
        for schema in (SEATS, ACTIVE):
            try:
                client.metrics.create(schema)
            except AlreadyExistsError as error:
                if not error.identical:
                    raise

        client.ingest(
            [
                join("ada", at(1, 7)),
                join("grace", at(1, 7)),
                leave("linus", at(2, 3)),  # arrives before its join
                join("linus", at(1, 20)),
                leave("grace", at(1, 31)),
                join("grace", at(2, 10)),  # and comes back
                join("alan", at(2, 11)),
            ]
        )
        client.ingest([active("ada", at(2, day)) for day in range(1, 29)])
        client.ingest(
            [active("alan", at(2, 11)), active("alan", at(2, 11, 17)), active("grace", at(3, 1, 0))]
        )

        now = client.query_realtime(TEAM, SEATS.code).value.unique
        # For any past day: the result of all joins and leaves up to then.
        mid_february = client.query(TEAM, SEATS.code, ("1970-01-01T00:00:00Z", at(2, 5))).value.unique
        february = Period.between("2025-02-01T00:00:00Z", "2025-03-01T00:00:00Z")
        members = client.query(TEAM, ACTIVE.code, february).value.unique
    print(f"seats taken now:              {now}")
    print(f"seats taken on 5 February:    {mid_february}")
    print(f"members active in February:   {members}")
    return {"now": now, "mid_february": mid_february, "february_active": members}


if __name__ == "__main__":
    main(sys.argv[1] if len(sys.argv) > 1 else os.environ.get("TALLYMARK_SERVER", "localhost:7001"))
