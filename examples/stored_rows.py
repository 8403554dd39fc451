"""Bill for stored data: the application's database counts the rows, and a job reports the total.

The application's own database always knows how many rows, seats or bytes a customer has. A job reports that
number as an event, and each report corrects any error in the previous report. Events of +1 and -1 would
instead maintain a second count, which a bulk delete, a restored backup or a forgotten line of code would put
permanently out of step.

- Use a MAX metric to bill the month's highest number, or a LATEST metric to bill the last number. MAX sees
  only reported values, so report often enough to catch the peaks that should count; hourly is typical. To
  bill the average or row-days, use `set_level`.
- The limit is a plan's allowance of a feature that no metric draws on. The application enforces the limit in
  the inserting transaction, and may cache the limit for a few minutes.

Run it against a server (`tallymark dev`): python examples/stored_rows.py [host:port]
"""

from __future__ import annotations

import datetime as dt
import os
import secrets
import sqlite3
import sys
from contextlib import closing, suppress

from tallymark import (
    AggType,
    Allowance,
    AlreadyExistsError,
    Client,
    Event,
    Feature,
    MetricSchema,
    PeriodType,
    Plan,
)

PEAK = MetricSchema(code="rows_peak", agg_type=AggType.MAX, period_type=PeriodType.CALENDAR)
LIMIT = Feature(code="rows", default=Allowance(3))  # for accounts without a subscription
PRO = Plan("rows_pro", {LIMIT.code: Allowance(10)})


class Table:
    """A customer's rows in the application's database."""

    def __init__(self, client: Client, database: sqlite3.Connection, customer: str) -> None:
        self._client = client
        self._customer = customer
        self._rows = database
        self._rows.execute("create table row (customer text, content text)")
        self._limit: int | None = 0
        self.read_limit()

    def read_limit(self) -> None:
        """Read how many rows the customer's plan allows. Call this periodically, and after a plan change."""
        self._limit = self._client.entitlement(self._customer, LIMIT.code).left

    def insert(self, content: str) -> bool:
        """Insert a row if the plan's limit allows it. One SQL statement both counts and inserts."""
        added = self._rows.execute(
            "insert into row select ?1, ?2 where ?3 is null or (select count(*) from row where customer = "
            "?1) < ?3",
            (self._customer, content, self._limit),
        )
        return added.rowcount == 1

    def delete_all(self) -> None:
        """Delete all rows. Deleting needs no event."""
        self._rows.execute("delete from row where customer = ?", (self._customer,))

    def report(self, now: dt.datetime) -> None:
        """Report the number of rows. The event id is the hour, so a job that runs twice reports once."""
        (count,) = self._rows.execute(
            "select count(*) from row where customer = ?", (self._customer,)
        ).fetchone()
        receipt = self._client.ingest(Event(self._customer, PEAK.code, count, now, id=f"{now:%Y-%m-%dT%H}"))
        if receipt.rejected:
            raise RuntimeError(receipt.rejected[0].message)


def main(address: str) -> dict[str, int | None]:
    """Run the example against the server at `address`; return the numbers that it prints."""
    with Client([address]) as client, closing(sqlite3.connect(":memory:", autocommit=True)) as database:
        with suppress(AlreadyExistsError):
            client.metrics.create(PEAK)
        with suppress(AlreadyExistsError):
            client.features.create(LIMIT)
        with suppress(AlreadyExistsError):
            client.plans.create(PRO)
        customer = f"customer-{secrets.token_hex(4)}"  # a new customer for each run
        table = Table(client, database, customer)
        free = sum(table.insert("text") for _ in range(5))
        client.subscribe(customer, PRO.code)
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
