"""The lease: its deadline, and its renewal."""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from typing import Any

import pytest

from tallymark_protocol.errors import NotFoundError, UnavailableError
from tallymark_runtime.cluster.lease import LeaseKeeper, LeaseThread, deadline_of, renew
from tallymark_runtime.system.clock import ManualClock

SECOND = 10**9


class Grantor:
    """A coordinator that only grants and renews leases. Time passes while it answers."""

    is_in_process = False

    def __init__(self, clock: ManualClock | None = None, takes_ns: int = 0) -> None:
        self.clock = clock
        self.takes_ns = takes_ns
        self.renewals = 0
        self.fault: Exception | None = None
        self.is_closed = False

    def _answer(self) -> None:
        if self.clock is not None:
            self.clock.advance(self.takes_ns)
        if self.fault is not None:
            raise self.fault

    async def lease_grant(self, ttl_s: float) -> int:
        self._answer()
        return 7

    async def lease_keepalive(self, lease: int) -> float:
        self.renewals += 1
        self._answer()
        return 2.0

    async def close(self) -> None:
        self.is_closed = True


async def until(condition: Callable[[], Any]) -> None:
    async with asyncio.timeout(20):
        while not condition():  # noqa: ASYNC110 - threads and sockets set no event
            await asyncio.sleep(0.002)


async def test_a_leases_deadline_counts_from_its_request() -> None:
    """A tenth is taken off, and the time until the answer doesn't matter."""
    clock = ManualClock()
    keeper = LeaseKeeper(Grantor(clock, SECOND), clock, 2.0)  # type: ignore[arg-type]
    await keeper.grant()
    assert clock.monotonic_ns() == SECOND
    assert keeper.deadline_ns == 18 * SECOND // 10
    assert keeper.is_valid
    clock.advance(8 * SECOND // 10)
    assert not keeper.is_valid


async def test_a_renewals_deadline_counts_from_its_request() -> None:
    """A failed renewal moves no deadline. A renewal of a missing lease says that the lease is gone."""
    clock = ManualClock()
    grantor: Any = Grantor(clock, SECOND)
    assert await renew(grantor, clock, 7, 2.0) == deadline_of(0, 2.0)
    grantor.fault = UnavailableError("away")
    assert await renew(grantor, clock, 7, 2.0) == 0
    grantor.fault = NotFoundError("gone")
    assert await renew(grantor, clock, 7, 2.0) is None


async def test_a_renewal_waits_only_for_a_part_of_the_lease() -> None:
    """The coordinator is silent."""

    class Silent(Grantor):
        async def lease_keepalive(self, lease: int) -> float:
            await asyncio.Event().wait()
            raise AssertionError

    assert await renew(Silent(), ManualClock(), 7, 0.04) == 0  # type: ignore[arg-type]


@pytest.mark.parametrize(
    ("fault", "reason"),
    [(NotFoundError("gone"), "expired at the coordinator"), (UnavailableError("away"), "not be renewed")],
)
async def test_a_lease_ends_when_it_is_gone_or_overdue(fault: Exception, reason: str) -> None:
    """It never becomes valid again."""
    clock = ManualClock()
    grantor: Any = Grantor()
    keeper = LeaseKeeper(grantor, clock, 0.08)
    await keeper.grant()
    kept = asyncio.ensure_future(keeper.keep())
    await until(lambda: grantor.renewals >= 2)
    assert keeper.lease == 7
    grantor.fault = fault
    if isinstance(fault, UnavailableError):
        clock.advance(SECOND)
    async with asyncio.timeout(20):
        assert reason in await kept
    assert not keeper.is_valid


async def test_a_thread_renews_the_lease_while_the_event_loop_ticks() -> None:
    """The thread has its own connection."""
    made: list[Grantor] = []

    def connect() -> Any:
        made.append(Grantor())
        return made[-1]

    keeper = LeaseThread(Grantor(), connect, ManualClock(), 0.1)  # type: ignore[arg-type]
    await keeper.grant()
    kept = asyncio.ensure_future(keeper.keep())
    await until(lambda: made and made[0].renewals >= 4)
    assert keeper.is_valid
    kept.cancel()
    await asyncio.gather(kept, return_exceptions=True)
    keeper.close()
    assert made[0].is_closed


async def test_a_lease_runs_out_when_the_event_loop_hangs() -> None:
    """The thread stops after half a lease without a tick, as if the process had died."""

    class Watched(ManualClock):
        looks = 0

        def monotonic_ns(self) -> int:
            self.looks += 1
            return super().monotonic_ns()

    clock = Watched()
    grantor = Grantor()
    keeper = LeaseThread(grantor, lambda: grantor, clock, 0.04)  # type: ignore[arg-type, return-value]
    await keeper.grant()
    await until(lambda: grantor.renewals >= 2)  # the clock stands still, so the last tick is recent
    clock.advance(int(0.03 * SECOND))
    before = grantor.renewals + 1  # one renewal may have been under way
    seen = clock.looks
    await until(lambda: clock.looks >= seen + 10)  # the thread looks before each renewal
    assert grantor.renewals <= before
    keeper.close()


async def test_the_event_loop_learns_of_a_lost_lease() -> None:
    """The thread reports it at the next tick."""
    grantor = Grantor()
    keeper = LeaseThread(grantor, lambda: grantor, ManualClock(), 0.1)  # type: ignore[arg-type, return-value]
    await keeper.grant()
    kept = asyncio.ensure_future(keeper.keep())
    await until(lambda: grantor.renewals >= 1)
    grantor.fault = NotFoundError("gone")
    async with asyncio.timeout(20):
        assert "expired" in await kept
    keeper.close()


async def test_the_renewing_thread_goes_on_after_a_defect() -> None:
    """Otherwise the process could never renew a lease again."""
    grantor = Grantor()
    keeper = LeaseThread(grantor, lambda: grantor, ManualClock(), 0.1)  # type: ignore[arg-type, return-value]
    await keeper.grant()
    kept = asyncio.ensure_future(keeper.keep())
    await until(lambda: grantor.renewals >= 1)
    grantor.fault = ZeroDivisionError()
    await until(lambda: grantor.is_closed)
    grantor.fault = None
    renewals = grantor.renewals
    await until(lambda: grantor.renewals > renewals)
    kept.cancel()
    await asyncio.gather(kept, return_exceptions=True)
    keeper.close()
