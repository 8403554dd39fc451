"""Counts the coordinator's records that have a limit, for the warnings of the cluster's status."""

from __future__ import annotations

from collections import Counter
from typing import Final

import msgspec

from tallymark_protocol import limits
from tallymark_protocol.messages.calls import KeyPrefix
from tallymark_protocol.rules.filling_limits import Filling, warnings_of
from tallymark_protocol.rules.joins import JOINED_MAX
from tallymark_runtime.catalogs.joins import JOINS, join_records
from tallymark_runtime.catalogs.plans import PLANS, PLANS_VERSION
from tallymark_runtime.coordinator import Coordinator, KeyValue
from tallymark_runtime.system.clock import Clock

_MANY_BYTES: Final = (
    256 * 1024
)  # a count of more than this is kept for a while: screens ask every few seconds
_KEPT_NS: Final = 60 * 10**9
_DELETE: Final = "delete those that you don't need"
_decode_customers: Final = msgspec.msgpack.Decoder(dict[int, msgspec.Raw]).decode


class FillingLimits:
    """The warnings about a cluster's limits."""

    def __init__(self, coordinator: Coordinator, clock: Clock) -> None:
        self._coordinator = coordinator
        self._clock = clock
        self._warnings: list[str] = []
        self._kept_until_ns = 0

    async def warnings(self) -> list[str]:
        """Return a sentence for each limit that is nearly reached. Raises UnavailableError."""
        if self._clock.monotonic_ns() >= self._kept_until_ns:
            kinds = (
                KeyPrefix.FEATURES,
                KeyPrefix.LOADS,
                KeyPrefix.WEBHOOKS,
                KeyPrefix.SENDERS,
                KeyPrefix.SENDER_CUSTOMERS,
            )
            prefixes = [JOINS, PLANS, *(kind.value for kind in kinds)]
            found = {prefix: list((await self._coordinator.range(prefix)).items) for prefix in prefixes}
            self._warnings = warnings_of(_fillings(found))
            if (
                sum(len(item.key) + len(item.value) for items in found.values() for item in items)
                > _MANY_BYTES
            ):
                self._kept_until_ns = self._clock.monotonic_ns() + _KEPT_NS
        return self._warnings


def _fillings(found: dict[bytes, list[KeyValue]]) -> list[Filling]:
    def of(kind: KeyPrefix) -> list[KeyValue]:
        return found[kind.value]

    plans = Counter(item.key.rpartition(b"/")[0] for item in found[PLANS] if item.key != PLANS_VERSION)
    loads = Counter(item.key.split(b"/")[1].decode() for item in of(KeyPrefix.LOADS))
    return [
        Filling("accounts that have been joined", len(join_records(found[JOINS])), JOINED_MAX),
        Filling(
            "accounts that are mapped to Stripe customers",
            sum(map(_customer_count, of(KeyPrefix.SENDER_CUSTOMERS))),
            limits.SENDER_CUSTOMERS_MAX,
            "unmap or erase former customers",
        ),
        Filling("features", len(of(KeyPrefix.FEATURES)), limits.FEATURES_MAX, _DELETE),
        Filling("plans", len(plans), limits.PLANS_MAX, _DELETE),
        Filling("webhooks", len(of(KeyPrefix.WEBHOOKS)), limits.WEBHOOKS_MAX, _DELETE),
        Filling("senders", len(of(KeyPrefix.SENDERS)), limits.SENDERS_MAX, _DELETE),
        *(Filling(f"loads of {code!r}", count, limits.PARTS_MAX) for code, count in sorted(loads.items())),
    ]


def _customer_count(item: KeyValue) -> int:
    try:
        return len(_decode_customers(item.value))
    except ValueError, RecursionError:
        return 0  # as for the senders, a record that can't be read has no customers
