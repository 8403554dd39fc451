"""Bill for what an application stores: its own database counts, and a job reports the total.

Rows, seats and stored bytes are state of the application's own database, which knows at any moment how many there are. A job
reports that number as an event. Events of +1 and -1 would be a second count beside the first: a bulk delete, a restored backup or a
forgotten line of code would shift it for ever. A wrong report is corrected by the next one.

- The metric is a MAX if the highest number of a month is billed, a LATEST if the last one is. MAX sees only what is reported, so
  report as often as a peak should count; each hour is usual. To bill the average or row-days, use `set_level`.
- The limit is a grant of a feature on which no metric draws. The application enforces it in the transaction that inserts, and
  may keep the limit for some minutes.

Run it against a server (`tallymark dev`): python examples/stored_rows.py [host:port]
"""

from __future__ import annotations

import datetime as dt
import os
import secrets
import sqlite3
import sys
from contextlib import suppress

from tallymark import (
    AggType,
    Allowance,
    AlreadyExistsError,
    Client,
    Event,
    Feature,
    MetricSchema,
    PeriodType,
)

PEAK = MetricSchema(code="rows_peak", agg_type=AggType.MAX, period_type=PeriodType.CALENDAR)
LIMIT = Feature(code="rows", default=Allowance(3, None))  # the free plan


class Table:
    """A customer's rows in the application's database."""

    def __init__(self, client: Client, customer: str) -> None:
        self._client = client
        self._customer = customer
        self._rows = sqlite3.connect(":memory:", isolation_level=None)
        self._rows.execute("create table row (customer text, content text)")
        self._limit: int | None = 0
        self.read_limit()

    def read_limit(self) -> None:
        """Read how many rows the customer's plan allows: now and then, and after a change of the plan."""
        self._limit = self._client.entitlement(self._customer, LIMIT.code).left

    def insert(self, content: str) -> bool:
        """Insert a row if the plan has room for it. Counting and inserting are one statement."""
        added = self._rows.execute(
            "insert into row select ?1, ?2 where ?3 is null or (select count(*) from row where customer = ?1) < ?3",
            (self._customer, content, self._limit),
        )
        return added.rowcount == 1

    def delete_all(self) -> None:
        """Delete all rows, which needs no event."""
        self._rows.execute("delete from row where customer = ?", (self._customer,))

    def report(self, now: dt.datetime) -> None:
        """Report how many rows there are. The hour is the event's id, so a job that runs twice reports once."""
        (count,) = self._rows.execute(
            "select count(*) from row where customer = ?", (self._customer,)
        ).fetchone()
        receipt = self._client.ingest(Event(self._customer, PEAK.code, count, now, id=f"{now:%Y-%m-%dT%H}"))
        if receipt.rejected:
            raise RuntimeError(receipt.rejected[0].message)


def main(address: str) -> dict[str, int | None]:
    """Run the example against the server at `address`; return the numbers that it prints."""
    with Client([address]) as client:
        with suppress(AlreadyExistsError):
            client.metrics.create(PEAK)
        with suppress(AlreadyExistsError):
            client.features.create(LIMIT)
        customer = f"customer-{secrets.token_hex(4)}"  # another run has a new one
        table = Table(client, customer)
        free = sum(table.insert("text") for _ in range(5))
        client.grant(customer, LIMIT.code, 10, id="plan-pro")
        table.read_limit()
        paid = sum(table.insert("text") for _ in range(5))
        month = client.query_realtime(customer, PEAK.code).period.start
        table.report(month)
        table.delete_all()
        table.report(month + dt.timedelta(hours=1))
        peak = client.query_realtime(customer, PEAK.code).value.max
    print(f"rows stored with the free plan: {free} of 5")
    print(f"and after an upgrade:           {paid} of 5")
    print(f"billed for this month:          {peak}")
    return {"free": free, "paid": paid, "peak": peak}


if __name__ == "__main__":
    main(sys.argv[1] if len(sys.argv) > 1 else os.environ.get("TALLYMARK_SERVER", "localhost:7001"))
