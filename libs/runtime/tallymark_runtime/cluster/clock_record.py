"""The coordinator's record of a test clock, which marks the data as that of tests (ADR 46).

The record is created before the cluster, and never deleted. Backups have it like every other record.
"""

from __future__ import annotations

import re
from typing import Final

import msgspec

from tallymark_protocol.errors import InvalidRequestError
from tallymark_protocol.messages import KeyPrefix
from tallymark_runtime.cluster.records import CLUSTER, decode_value
from tallymark_runtime.coordinator import Coordinator, Put, absent
from tallymark_runtime.system.clock import Clock, TestClock

TEST_CLOCK: Final = KeyPrefix.TEST_CLOCK.value
ONE_PROCESS: Final = "data with a test clock is served only by `tallymark dev` in one process"
_LIVE_KEY: Final = re.compile(r"\s*[a-z]+_live_")


class ClockRecord(msgspec.Struct, frozen=True):
    """A test clock."""

    start_ns: int  # its time when the data was created
    offset_ns: int  # its time minus the machine's
    final_offset_ns: int  # at which the last move ends; more than `offset_ns` while it is under way


def put_clock(record: ClockRecord) -> Put:
    """Return the change that stores a record."""
    return Put(TEST_CLOCK, msgspec.msgpack.encode(record))


async def read_clock(coordinator: Coordinator) -> ClockRecord | None:
    """Return the record; None for data without a test clock."""
    item = await coordinator.get(TEST_CLOCK)
    return None if item is None else decode_value(ClockRecord, item)


async def create_clock(coordinator: Coordinator, record: ClockRecord) -> None:
    """Store the record, unless there is a cluster or a record already."""
    await coordinator.txn([absent(CLUSTER), absent(TEST_CLOCK)], [put_clock(record)])


async def check_no_test_clock(coordinator: Coordinator) -> None:
    """Refuse data with a test clock, for a process that would go by the machine's time.

    Raises InvalidRequestError.
    """
    if await read_clock(coordinator) is not None:
        raise InvalidRequestError(ONE_PROCESS)


def check_not_live(clock: Clock, key: str) -> None:
    """Refuse a live Stripe key on a server with a test clock. Raises InvalidRequestError."""
    if isinstance(clock, TestClock) and _LIVE_KEY.match(key):
        raise InvalidRequestError(
            "a server with a test clock takes no live Stripe key, because real customers would be billed for "
            "test usage: use the key of a Stripe sandbox"
        )
