"""Moves the horizons of retention, and says what the manual promises of them."""

from __future__ import annotations

import asyncio
import datetime as dt

from tallymark_ingest.history.retention import RetentionKeeper
from tallymark_protocol.messages import HorizonsGet
from tallymark_protocol.periods.bill_periods import month_name, month_number
from tallymark_protocol.periods.horizons import Horizons
from tallymark_protocol.periods.instants import from_ns, to_ns
from tallymark_protocol.rules.retention import Retention

from ..bills.calendars import DAY, FIRST
from ..bills.histories import done
from ..calls.roles import Gateway
from ..world.loop import SimulationError
from .customers import Kept


async def move_horizons(gateway: Gateway) -> tuple[Horizons, Horizons]:
    """Have a gateway delete and announce, until all partitions agree.

    Return the horizons in force, and the announced ones.
    """
    task, has_ended = gateway.loop.create_task(_take_steps(gateway.server.retention)), asyncio.Event()
    task.add_done_callback(lambda _: has_ended.set())
    await has_ended.wait()
    return task.result()


async def _take_steps(keeper: RetentionKeeper) -> tuple[Horizons, Horizons]:
    await done(keeper.step)
    while True:
        await done(keeper.step)
        found = {(one.horizons, one.announced) for one in await done(keeper._ask_all, HorizonsGet())}
        if len(found) == 1:
            return found.pop()
        await asyncio.sleep(0.5)


def check_closed(horizons: Horizons, settings: Retention, now: dt.datetime, open_months: list[str]) -> None:
    """Check that horizons keep as many ended months as the settings say, and delete no open bill."""
    for month, count in zip(
        (horizons.daily_month, horizons.month), (settings[0] or settings[1], settings[1]), strict=True
    ):
        keeps_enough = count and month + count <= month_number(to_ns(now))
        if month and (not keeps_enough or any(name < month_name(month) for name in open_months)):
            raise SimulationError(
                f"YEAR-5: {settings} keep from {month_name(month)} at {now}; open are {open_months}"
            )


def kept_by(horizons: Horizons, announced: Horizons) -> Kept:
    """Return what can be read and changed."""
    sealed = from_ns(announced.daily_start_ns) + 40 * DAY if announced.daily_month else FIRST
    return Kept(from_ns(horizons.start_ns), from_ns(horizons.daily_start_ns), sealed)
