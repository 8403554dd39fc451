"""A call that meets a damaged old file at the leader is answered by another replica, before any verifier
finds the damage.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from functools import partial
from typing import Any

import pytest

from tallymark_store.checkpoints import checkpoint

from ..bills.calendars import DAY, HOUR, MINUTE
from ..profile import Profile
from . import contents
from .audit import Audit
from .customers import SUM, Customer
from .simulation import Options, YearSimulation

Call = Callable[[Audit, Customer], Awaitable[None]]
_HEADER_BYTES = 128  # a damaged header is found when the file is opened


class _DamagedLeader(YearSimulation):
    """After the last month, the leader's files of one kind rot, and then each customer makes a call."""

    def __init__(self, prefix: str, call: Call, seed: int, options: Options) -> None:
        super().__init__(seed, options)
        self._prefix, self._call, self._verifies_often = prefix, call, False

    def _store_settings(self) -> dict[str, Any]:
        return self._settings | {"archive": "on", "recycle": True, "archive_interval_s": 0.5}

    def _live(self) -> None:
        super()._live()
        self._pass(2 * DAY + 2 * HOUR)
        self._shed()
        (leader,) = (self.processes[name] for name, one in contents.replicas(self.cluster) if one.epoch)
        rotten = {path: one for path, one in leader.disk._memory.names.items() if f"/{self._prefix}" in path}
        for path, inode in rotten.items():
            for position in range(_HEADER_BYTES, len(inode.data), 40):
                leader.disk.flip_bit(path, position, position % 7)
        for customer in self._customers:
            self._work(self._call(self._audit, customer))

        def unreplaced() -> list[str]:
            return [path for path, inode in rotten.items() if leader.disk._memory.names.get(path) is inode]

        assert not leader.store.partitions[0].epoch or not unreplaced(), "a call has met the damage"
        self._wait(unreplaced, "DAMAGE-5")


async def _read_a_bill(audit: Audit, customer: Customer) -> None:
    await audit.check_bills(map(customer.name_of, customer.months()))


async def _send_a_late_event(audit: Audit, customer: Customer) -> None:
    await customer._send([customer._event(SUM, customer.starts + MINUTE)])
    await audit.check_present(customer)


async def _backdate_a_grant(audit: Audit, customer: Customer) -> None:
    """The grant begins between two events of a month, so that the month's usage has to be measured."""
    for event in customer.facts.counting(SUM)[1:4]:
        await customer._grant(event.time - MINUTE)
    await audit.check_present(customer)


@pytest.mark.long
@pytest.mark.parametrize(
    ("prefix", "call"),
    [
        (checkpoint.MONTH, _read_a_bill),
        (checkpoint.MONTH, _send_a_late_event),
        (checkpoint.CELLS, _send_a_late_event),
        (checkpoint.CELLS, _backdate_a_grant),
        ("events", _backdate_a_grant),
    ],
)
def test_sim_another_replica_answers_for_a_damaged_file(prefix: str, call: Call) -> None:
    options = Options(months=6, stores=3, partitions=1, faults=False, occasions=(), closings=1.0)
    Profile("years", partial(_DamagedLeader, prefix, call), Options).check([3], options)
