"""Derives epochs and metric uids from coordinator revisions, so that they survive the loss of its history.

Epochs and uids must never repeat, and must only increase. Revisions increase within one coordinator history,
but restart lower when the coordinator is restored from a backup. An **epoch base** compensates for that. An
epoch is the create revision of its leader key plus the base at the time of creation; a metric's uid is
derived in the same way. The base is stored at

    epoch_base             `EpochBase`; absent if the history was never lost

Each key also carries the base in its value (`Leader.epoch_base`, the uid of a stored metric), and is written
in a transaction that requires that base to be current. Every node therefore computes the same number from the
key alone, and raising the base doesn't affect current leaders.

The base is raised to the current time in microseconds since 1970. That exceeds all earlier epochs and uids as
long as the coordinator makes fewer than a million changes per second, so the lost history isn't needed. See
docs/internals/adr/0006-epoch-base.md.
"""

from __future__ import annotations

from typing import Final

import msgspec

from tallymark_protocol.errors import InvalidRequestError, UnavailableError
from tallymark_runtime.cluster.records import (
    EPOCH_BASE,
    EpochBase,
    Leader,
    decode_value,
    epoch_of,
    leader_key,
)
from tallymark_runtime.coordinator import Compare, Coordinator, Get, Put, absent, unchanged

EPOCH_BASE_MAX: Final = 2**62  # epochs are kept in 63 bits; a base of the year 2027 is below 2^51
__all__ = [
    "EPOCH_BASE",
    "EPOCH_BASE_MAX",
    "BaseRead",
    "EpochBase",
    "create_leader_key",
    "epoch_of",
    "raise_base",
    "read_base",
]

_ATTEMPTS_MAX: Final = 8  # to write a key that other nodes keep changing


class BaseRead(msgspec.Struct, frozen=True):
    """The base, and the condition of a transaction that it hasn't changed."""

    base: int
    condition: Compare


async def read_base(coordinator: Coordinator) -> BaseRead:
    """Read the base. A transaction that uses it must require `condition`."""
    item = await coordinator.get(EPOCH_BASE)
    if item is None:
        return BaseRead(0, absent(EPOCH_BASE))
    found = decode_value(EpochBase, item)
    return BaseRead(found.base, unchanged(item))


async def create_leader_key(coordinator: Coordinator, partition: int, leader: Leader, lease: int) -> int:
    """Create a partition's leader key; return its epoch, 0 where another node has the key.

    Raises:
        UnavailableError: the coordinator can't be reached, and the key may have been created all the same.
        NotFoundError: the lease has run out.
    """
    key = leader_key(partition)
    for _ in range(_ATTEMPTS_MAX):
        read = await read_base(coordinator)
        value = msgspec.msgpack.encode(msgspec.structs.replace(leader, epoch_base=read.base))
        result = await coordinator.txn([absent(key), read.condition], [Put(key, value, lease)], [Get(key)])
        if result.succeeded:
            return read.base + result.revision
        if result.results[0]:
            return 0
    raise UnavailableError("the epoch base keeps changing")


async def raise_base(coordinator: Coordinator, now_ns: int, *, seen: int = 0) -> tuple[int, int]:
    """Raise the base after the coordinator's history was lost; return the old base and the new one.

    Args:
        coordinator: has the base.
        now_ns: the time since 1970.
        seen: the highest epoch or uid that any store has seen.

    Raises:
        InvalidRequestError: the clock can't be right: the base would have to fall, or is at its end.
        UnavailableError: others raise the base at the same time.
    """
    for _ in range(_ATTEMPTS_MAX):
        read = await read_base(coordinator)
        wanted = now_ns // 1000
        if wanted <= max(read.base, seen):
            raise InvalidRequestError(
                f"the clock is wrong: the epoch base would be {wanted}, and {max(read.base, seen)} was "
                "reached already"
            )
        if wanted > EPOCH_BASE_MAX:
            raise InvalidRequestError(f"the clock is wrong: the epoch base would be {wanted}")
        put = Put(EPOCH_BASE, msgspec.msgpack.encode(EpochBase(wanted)))
        if (await coordinator.txn([read.condition], [put])).succeeded:
            return read.base, wanted
    raise UnavailableError("other nodes are raising the epoch base concurrently")
