"""The kinds of coordinator records that stores copy, and how soon.

A name that ends in a slash is a prefix. Pure.

A new kind of record must be in one of these lists: a recovery brings back no other keys. Keys under a
lease are never copied, because their owners write them again. Keys of no kind may belong to a cluster with a
longer prefix.
"""

from __future__ import annotations

from typing import Final

from tallymark_runtime.auth.access import OUTDATED
from tallymark_runtime.coordinator import KeyValue

# Stores copy a change at once, and its caller waits for that (`saved_changes`).
AWAITED: Final = (
    b"access/",
    b"assignments/",
    b"cluster",
    b"copies/",
    b"draining/",
    b"earlier_joins/",
    b"erasures/",
    b"features/",
    b"former_sources/",
    b"former_units/",
    b"founding/",
    b"joins/",
    b"loads/",
    b"metrics/",
    b"move",
    b"operations/",
    b"placement",
    b"plans/",
    b"sender_customers/",
    b"senders/",
    b"separate",
    b"sources/",
    b"test_clock",
    b"units/",
    b"webhook_total",
    b"webhooks/",
)
# Stores copy a change within about a second. From an older state, work is only repeated.
DELAYED: Final = (
    b"answers/",
    b"applied_file",
    b"closing_month",
    b"sender_states/",
    b"stripe/",
    b"webhook_dead/",
    b"webhook_progress/",
    b"webhook_redeliver/",
    b"zone_data",
)
# These records describe the coordinator's own history, so a recovery leaves them as they are.
NOT_COPIED: Final = (b"epoch_base", b"lives/", b"recovery", b"recovery/", b"saved/")


def kind_of(key: bytes) -> bytes:
    """Return a key up to its first slash."""
    name, slash, _ = key.partition(b"/")
    return name + slash


def is_copied(item: KeyValue) -> bool:
    """Return whether stores copy a record. `OUTDATED` describes the coordinator's own history."""
    return not item.lease and item.key != OUTDATED and kind_of(item.key) in AWAITED + DELAYED
