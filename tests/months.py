"""Dates relative to the present month, for tests against a server with a real clock."""

import datetime as dt
from zoneinfo import ZoneInfo

from tallymark_protocol.periods.boundaries import from_ns
from tallymark_runtime.system.clock import RealClock

NOW = from_ns(RealClock().now_ns())
HOUR, DAY = dt.timedelta(hours=1), dt.timedelta(days=1)


def at(months, day=1, zone="UTC"):
    """Return the start of a day of the month that lies some months from the present one."""
    year, month = divmod(NOW.year * 12 + NOW.month - 1 + months, 12)
    return dt.datetime(year, month + 1, day, tzinfo=ZoneInfo(zone)).astimezone(dt.UTC)


def name_of(months):
    """Return the name of the month that lies some months from the present one."""
    return f"{at(months):%Y-%m}"
