"""Meter infrastructure: machine hours by provider and region, with late and duplicate reports.

An agent reports when a machine starts (+1) and stops (-1), and Tallymark counts the time in between. Reports
arrive late and sometimes twice. The event id contains the machine and the time, so a duplicate counts once.

Run it against a server (`tallymark dev`): python examples/infrastructure.py [host:port]
"""

from __future__ import annotations

import datetime as dt
import os
import sys
from decimal import Decimal

from tallymark import (
    OTHER,
    AggType,
    AlreadyExistsError,
    Client,
    DimensionFilter,
    Event,
    MetricSchema,
    Period,
    PeriodType,
)

COMPUTE = MetricSchema(
    code="compute_hours",
    agg_type=AggType.TIME_SUM,
    time_unit="hour",
    period_type=PeriodType.CALENDAR,
    time_zone="Europe/Berlin",
    filters=[
        DimensionFilter(key="provider", values=["aws", "gcp"]),  # all other values are counted in one row
        DimensionFilter(key="region"),  # any value
    ],
)

CUSTOMER = 42
START = dt.datetime(2025, 3, 1, tzinfo=dt.UTC)
FLEET = [  # machine, provider, region, running hours a day
    ("web-1", "aws", "eu-central-1", 24),
    ("web-2", "aws", "us-east-1", 24),
    ("batch-1", "gcp", "europe-west3", 2.5),
    ("lab-1", "hetzner", "fsn1", 0.75),
]


def reports(days: int) -> list[Event]:
    """Return the agent's reports: one for each start or stop of a machine."""
    events = []
    for machine, provider, region, hours in FLEET:
        changes = [(START, 1)]  # a machine that runs all day needs no further report
        if hours < 24:
            starts = [START + dt.timedelta(days=day) for day in range(days)]
            changes = [(at, 1) for at in starts] + [(at + dt.timedelta(hours=hours), -1) for at in starts]
        properties = {"provider": provider, "region": region, "machine": machine}
        events += [
            Event(CUSTOMER, COMPUTE.code, value, at, properties, id=f"{machine}/{at}")
            for at, value in changes
        ]
    return events


def main(address: str) -> dict[str, Decimal]:
    """Run the example against the server at `address`; return March's hours by provider."""
    with Client([address]) as client:
        try:
            client.metrics.create(COMPUTE)
        except AlreadyExistsError as error:
            if not error.identical:
                raise

        first = client.ingest(reports(days=20))
        print(f"days 1-20:          {first.n_stored} stored, {first.n_duplicates} known")
        # The agent lost its position and resends everything. Events that are already stored don't count
        # again.
        again = client.ingest(reports(days=31))
        print(f"days 1-31, resent:  {again.n_stored} stored, {again.n_duplicates} known")

        # March in the metric's time zone, as on the customer's invoice. Any other range is just as exact.
        march = Period.between("2025-03-01T00:00:00+01:00", "2025-04-01T00:00:00+02:00")
        total = client.query(CUSTOMER, COMPUTE.code, march)
        print(f"March: {total.total} hours")
        by_provider = {}
        for row in client.breakdown(CUSTOMER, COMPUTE.code, march, group_by="provider"):
            name = "other" if row.group["provider"] is OTHER else str(row.group["provider"])
            by_provider[name] = Decimal(row.value.total or 0)
            print(f"  {name:<6} {by_provider[name]:>10}")
        aws = {"provider": "aws"}
        for row in client.breakdown(CUSTOMER, COMPUTE.code, march, group_by="region", filters=aws):
            print(f"  aws in {row.group['region']}: {row.value.total}")
        days = client.series(CUSTOMER, COMPUTE.code, march, unit="day", filters=aws)
        busiest, totals = max(days, key=lambda day: day[1].total or 0)
        print(f"  aws, busiest day: {busiest.start:%Y-%m-%d %H:%M} UTC on, {totals.total} hours")
    return by_provider


if __name__ == "__main__":
    main(sys.argv[1] if len(sys.argv) > 1 else os.environ.get("TALLYMARK_SERVER", "localhost:7001"))
