"""The test clock of `tallymark dev` (ADR 46).

This module reads or creates the clock at the start, and has all roles do the work that its moves make due.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from functools import partial
from pathlib import Path

from tallymark_alerts.service import AlertsService
from tallymark_api.instance import ApiInstance
from tallymark_ingest.cluster.clock_advances import WAIT_S, Stop
from tallymark_ingest.server import GatewayServer
from tallymark_node.config import Settings
from tallymark_node.data_folder import holds_store, store_folder
from tallymark_protocol.errors import InvalidRequestError
from tallymark_protocol.periods.instants import SECOND_NS, rfc3339
from tallymark_protocol.rules.clock_times import clock_ns
from tallymark_runtime.cluster.clock_record import ClockRecord, check_not_live, create_clock, read_clock
from tallymark_runtime.coordinator import Coordinator
from tallymark_runtime.system.clock import Clock, TestClock
from tallymark_store import due_work
from tallymark_store.service import StoreService


async def open_clock(
    settings: Settings, coordinator: Coordinator, machine: Clock, report: Callable[[str], None]
) -> Clock:
    """Return the data's test clock, or else the machine's clock.

    Raises:
        InvalidRequestError: the settings ask for a test clock that the data doesn't have, or don't suit a
            test clock.
    """
    wanted = settings.test_clock
    start_ns = None if wanted in {"", "now"} else clock_ns(wanted)
    if wanted and not holds_store(store_folder(Path(settings.data_dir), 1)):
        check_not_live(TestClock(machine, 0), settings.stripe_key)  # a refused start marks no folder
        now_ns = machine.now_ns()
        offset_ns = (start_ns or now_ns) - now_ns
        await create_clock(coordinator, ClockRecord(now_ns + offset_ns, offset_ns, offset_ns))
    record = await read_clock(coordinator)
    if record is None:
        if wanted:
            raise InvalidRequestError(
                f"the data in {settings.data_dir} was created without a test clock, and can't get one: "
                "choose a new "
                "folder with --data-dir"
            )
        return machine
    if start_ns not in {None, record.start_ns}:
        raise InvalidRequestError(
            f"the test clock of {settings.data_dir} has started at {rfc3339(record.start_ns)}, and can't "
            "start again: "
            "omit the time, or choose a new folder with --data-dir"
        )
    clock = TestClock(machine, record.offset_ns)
    check_not_live(clock, settings.stripe_key)
    report(f"this data is for tests: its test clock is at {rfc3339(clock.now_ns() // SECOND_NS * SECOND_NS)}")
    return clock


async def do_due_work(
    clock: Clock,
    stores: StoreService,
    gateway: GatewayServer,
    alerts: AlertsService,
    api: ApiInstance,
    stop: Stop,
) -> int:
    """Do what is due in all roles, causes before effects, and return when more is due.

    Raises:
        TallymarkError: some work has failed.
        TimeoutError: Stripe's events, reviews or deliveries have taken more than `WAIT_S`.
    """
    parts, bills = stores.node.parts, gateway.bills
    assert parts is not None, "the store has started"
    next_closing_ns = partial(bills.next_closing_ns, partial(due_work.next_bill_end_ns, parts))
    await asyncio.wait_for(api.catch_up(), WAIT_S)
    await due_work.catch_up(parts)
    await gateway.moved_credits.catch_up()
    await asyncio.wait_for(bills.review(), WAIT_S)
    # A closing on other days would find only bills that a backdated change has made: the last stop takes
    # those.
    if stop.is_last or next_closing_ns() <= clock.now_ns():
        await bills.close_due_bills()
    return min(
        await due_work.catch_up(parts),
        await asyncio.wait_for(alerts.catch_up(is_first=stop.is_first), WAIT_S),
        await gateway.retention.step(),
        next_closing_ns(),
    )
