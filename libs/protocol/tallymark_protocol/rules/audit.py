"""Encodes audit log entries as events, and redacts entries that concern erased accounts. Pure.

The coordinator stores running operations and the latest infrequent changes. All other entries are events of
an internal metric, each stored under the affected account, so erasing an account clears its entries along
with its usage.

The entry of a grant takes no memory (ADR 53): its event has no id, and is in no cell.
"""

from __future__ import annotations

import zlib
from collections.abc import Collection, Mapping
from typing import Final

import msgspec

from tallymark_protocol import limits
from tallymark_protocol.errors import WireError
from tallymark_protocol.messages import AuditEntry
from tallymark_protocol.metric_kinds import AUDIT_CODE
from tallymark_protocol.model import AggType, Event, MetricSchema, PeriodType

AUDIT_SCHEMA: Final = MetricSchema(code=AUDIT_CODE, agg_type=AggType.COUNT, period_type=PeriodType.LIFETIME)
NO_ACCOUNT: Final = limits.ACCOUNT_ID_MAX  # has the entries of no account, and those of erased ones
OPERATION: Final = b"operation"  # marks the connections over which operations make their steps
LISTED_MAX: Final = 100  # accounts, and metrics, that a finished entry names
GRANT: Final = "grant"  # the kind of the entry of a new grant
UNCOUNTED: Final = 0  # the value of an event that is in no cell
# Lists page by time, so the entries of one record's grants get different times.
GRANT_SPREAD_NS: Final = 1_024
_PIECE_CHARACTERS: Final = limits.PROPERTY_VALUE_BYTES_MAX // 4
_ERASED: Final = "the cause isn't kept, because the account was erased"
_decode: Final = msgspec.json.Decoder(AuditEntry).decode


def finished(entry: AuditEntry, now_ns: int, error: WireError | None = None) -> AuditEntry:
    """Return an entry as it is kept for good."""
    return msgspec.structs.replace(
        entry,
        finished_ns=max(now_ns, entry.requested_ns),
        accounts=entry.accounts[:LISTED_MAX],
        metrics=entry.metrics[:LISTED_MAX],
        error=error,
        done=entry.total if error is None else entry.done,
        waits_for="",
    )


def without_erased(entry: AuditEntry, erased: Collection[int]) -> AuditEntry:
    """Return an entry without the texts that may name an erased customer."""
    if not any(account in erased for account in entry.accounts):
        return entry
    error = entry.error and msgspec.structs.replace(entry.error, message=_ERASED)
    return msgspec.structs.replace(
        entry, key="" if entry.is_key_bound else entry.key, subject="", reason="", error=error
    )


def dated(entry: AuditEntry, append_ns: int) -> AuditEntry:
    """Return a grant's entry with the time that every attempt gives it. `append_ns` is that of the grant."""
    requested_ns = append_ns + zlib.crc32(entry.name.encode()) % GRANT_SPREAD_NS
    return msgspec.structs.replace(entry, requested_ns=requested_ns)


def event_of(entry: AuditEntry, account: int | None = None) -> Event:
    """Return the event that stores a finished entry in an account; by default in its first, if any."""
    text = msgspec.json.encode(entry).decode()
    pieces = (text[at : at + _PIECE_CHARACTERS] for at in range(0, len(text), _PIECE_CHARACTERS))
    account = next(iter(entry.accounts), NO_ACCOUNT) if account is None else account
    properties = {f"{number:03}": piece for number, piece in enumerate(pieces)}
    if entry.kind == GRANT:
        return Event(account, AUDIT_CODE, UNCOUNTED, entry.requested_ns, properties)
    return Event(account, AUDIT_CODE, 1, entry.requested_ns, properties, id=entry.name)


def entry_in(properties: Mapping[str, str]) -> AuditEntry | None:
    """Return the entry that an event stores; None where it stores none."""
    try:
        return _decode("".join(properties[key] for key in sorted(properties)))
    except msgspec.DecodeError:
        return None
