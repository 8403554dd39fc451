"""Which months the automatic closing closes when a gateway's clock is wrong, or a file is damaged."""

from __future__ import annotations

import datetime as dt
from types import SimpleNamespace
from unittest import mock

from tallymark import internal
from tallymark_ingest.billing.bill_schedule import BillSchedule
from tallymark_protocol.errors import ErrorCode, UnavailableError
from tallymark_protocol.messages import ClosingResult
from tallymark_protocol.periods.bill_periods import month_name
from tallymark_protocol.wire.codec import encode
from tallymark_runtime.coordinator.local import MemoryCoordinator
from tallymark_runtime.system.clock import ManualClock


async def closed_on(day: str, coordinator: MemoryCoordinator, damaged: str = "") -> list[str]:
    """Return the months that a gateway closes if it starts on a day. The month `damaged` fails."""
    months = []

    async def run(_operations, request, _timeout_s) -> SimpleNamespace:
        if month_name(request.month) == damaged:
            raise UnavailableError("a file is damaged", code=ErrorCode.PARTITION_DAMAGED, retriable=False)
        months.append(month_name(request.month))
        return SimpleNamespace(result=encode(ClosingResult()))

    async def connected():
        return SimpleNamespace(operations=None)

    clock = ManualClock(int(dt.datetime.fromisoformat(f"{day}T12:00Z").timestamp()) * 10**9)
    with mock.patch.object(internal, "run_operation", run):
        await BillSchedule(clock, coordinator, connected, 3).close_due_bills()
    return months


async def test_a_clock_that_is_years_behind_causes_no_catching_up() -> None:
    """The years in between are from before the setting was turned on, and a closing can't be undone."""
    coordinator = MemoryCoordinator(ManualClock())
    assert await closed_on("2027-03-10", coordinator) == ["2027-02", "2027-03"]
    await closed_on("2020-01-10", coordinator)
    assert await closed_on("2027-05-10", coordinator) == ["2027-02", "2027-03", "2027-04", "2027-05"]


async def test_closing_goes_on_after_a_clock_was_ahead() -> None:
    coordinator = MemoryCoordinator(ManualClock())
    await closed_on("2037-03-10", coordinator)
    assert await closed_on("2027-03-10", coordinator) == ["2027-02", "2027-03"]


async def test_a_damaged_month_holds_up_no_later_month_and_is_closed_after_its_repair() -> None:
    coordinator = MemoryCoordinator(ManualClock())
    assert await closed_on("2027-03-10", coordinator, damaged="2027-02") == ["2027-03"]
    assert await closed_on("2027-05-10", coordinator, damaged="2027-02") == ["2027-03", "2027-04", "2027-05"]
    assert await closed_on("2027-05-11", coordinator) == ["2027-02", "2027-03", "2027-04", "2027-05"]
