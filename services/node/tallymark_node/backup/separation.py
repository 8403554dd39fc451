"""Pauses whatever would act on the outside, in the coordinator's keys of a separate copy. Pure.

The pauses are in the records from the first start on, so later backups have them too. Rules for recharges are
in the log, where the first start after any restore pauses them.
"""

from __future__ import annotations

from contextlib import suppress

import msgspec

from tallymark_alerts.senders.records import Sender
from tallymark_alerts.webhooks.coordinator_records import LETTERS, PROGRESS, REQUESTS, Progress
from tallymark_protocol.errors import RemoteProtocolError
from tallymark_runtime.cluster.records import SENDERS, decode_value
from tallymark_runtime.cluster.separate_copy import PAUSED, SEPARATE, STRIPE_PAUSED
from tallymark_runtime.coordinator import KeyValue


def separated(items: list[KeyValue], lasting_id: str, revision: int) -> list[KeyValue]:
    """Return a backup's keys, which are as of `revision`, as those of a separate copy.

    Pending deliveries and dead letters are the original's to deliver, so the copy has none.
    """
    marks = {SEPARATE: lasting_id.encode(), STRIPE_PAUSED: b""}
    kept = [one for one in items if one.key not in marks and not one.key.startswith((LETTERS, REQUESTS))]
    return [*map(_paused, kept), *(KeyValue(key, mark, revision, revision, 1) for key, mark in marks.items())]


def _paused(item: KeyValue) -> KeyValue:
    record: msgspec.Struct | None = None
    if item.key.startswith(PROGRESS):
        record = Progress({}, paused=PAUSED)  # the resume sets the positions
    elif item.key.startswith(SENDERS):
        with suppress(RemoteProtocolError):  # a sender whose record can't be read never runs
            record = msgspec.structs.replace(decode_value(Sender, item), paused=PAUSED)
    return item if record is None else msgspec.structs.replace(item, value=msgspec.msgpack.encode(record))
