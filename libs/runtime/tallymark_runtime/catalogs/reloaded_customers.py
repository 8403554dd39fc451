"""The accounts whose Stripe customer somebody has loaded although the mapping had it already.

    stripe/reloaded/<number>   customers by account, for the senders' record with that number

Such a call leaves the mapping as it is, but tells the follower of Stripe that it wins over a checkout's
reference. The alerts role writes these records together with the mapping.
"""

from __future__ import annotations

from typing import Final

import msgspec

from tallymark_runtime.coordinator import Coordinator, KeyValue

_RELOADED: Final = b"stripe/reloaded/"


def reloaded_key(number: int) -> bytes:
    """Return the key of a record."""
    return _RELOADED + b"%d" % number


def reloaded_in(item: KeyValue | None) -> dict[int, str]:
    """Return the customers of a record, by account."""
    return {} if item is None else msgspec.msgpack.decode(item.value, type=dict[int, str])


async def all_reloaded(coordinator: Coordinator) -> dict[int, str]:
    """Return the customers of all records, by account."""
    items = (await coordinator.range(_RELOADED)).items
    return {account: customer for item in items for account, customer in reloaded_in(item).items()}
