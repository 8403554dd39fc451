"""Serialises the ledger as of the folded offset, for checkpoints and for comparing replicas.

`last_ns` is always the append time of the last folded record.
"""

from __future__ import annotations

import hashlib
from collections.abc import Mapping
from typing import Any

import msgspec
import numpy as np

from tallymark_core.library import core
from tallymark_protocol.definitions.features import decode_feature, encode_feature
from tallymark_store.ledger.caps.counts import from_checkpoint, to_checkpoint
from tallymark_store.ledger.caps.sources import AccountCaps
from tallymark_store.ledger.features.versions import RecountStart
from tallymark_store.ledger.ledger import Ledger
from tallymark_store.ledger.notes import Notes
from tallymark_store.ledger.records import BackdatedRates
from tallymark_store.ledger.storage.legacy_opening_balances import OpeningBalances
from tallymark_store.ledger.storage.marks import GrantMarks
from tallymark_store.ledger.storage.payments import GrantPayments
from tallymark_store.ledger.storage.pending_events import PendingEvents
from tallymark_store.ledger.storage.recharges import Recharges
from tallymark_store.ledger.storage.starting_points import ShedSummaries
from tallymark_store.ledger.storage.subscriptions import Subscriptions
from tallymark_store.ledger.storage.tables import (
    LEGACY_SIDE_ROW,
    MONTH,
    PENDING_EVENT,
    SAVED_SIDE_ROW,
    SAVED_WHOLE_GRANT,
    USAGE,
    Rows,
    convert_dtype,
)


def ledger_parts(ledger: Ledger, folded_offset: int, last_ns: int) -> dict[str, Rows | bytes]:
    """Return the parts of a checkpoint that hold a ledger; none where the ledger is empty."""
    log = [
        (offset, encode_feature(record)) for offset, record in ledger.feature_log if offset < folded_offset
    ]
    if not log:
        return _account_parts(ledger, folded_offset)
    return {
        "ledger.features": msgspec.msgpack.encode(log),
        "ledger.grants": ledger.tables.folded_grants(folded_offset),
        "ledger.reservations": ledger.reservations.encode(folded_offset, last_ns),
        **_usage_tracking_parts(ledger, folded_offset),
        **_account_parts(ledger, folded_offset),
        **_cap_count_parts(ledger, folded_offset, last_ns),
    }


def _cap_count_parts(ledger: Ledger, folded_offset: int, last_ns: int) -> dict[str, Rows]:
    if ledger.caps is None:
        return {}
    counts, texts = ledger.caps.counts.as_of_folded_offset(folded_offset, last_ns)
    return {"ledger.counts": to_checkpoint(counts), "ledger.count_texts": texts} if len(counts) else {}


def _account_parts(ledger: Ledger, folded_offset: int) -> dict[str, Rows | bytes]:
    """Return the parts that are kept by account: billing days, subscriptions, caps, marks and so on."""
    encoded = {
        "ledger.subscriptions": ledger.subscriptions.encode(folded_offset),
        "ledger.marks": ledger.marks.encode(folded_offset),
        "ledger.caps": ledger.account_caps.encode(folded_offset),
        "ledger.payments": ledger.payments.encode(folded_offset),
        "ledger.recharges": ledger.recharges.encode(folded_offset),
    }
    return {**ledger.billings.parts(folded_offset), **{name: part for name, part in encoded.items() if part}}


def _usage_tracking_parts(ledger: Ledger, folded_offset: int) -> dict[str, Rows | bytes]:
    """Return the parts for usage tracking: side rows, months and pending events."""
    if not any(record.tracking_uids for offset, record in ledger.feature_log if offset < folded_offset):
        return {}
    written, waiting = ledger.pending_events.as_of_folded_offset(folded_offset)
    recounted = _recount_parts(ledger, folded_offset)
    side_rows = ledger.tables.folded_side_rows(folded_offset)
    return {
        "ledger.annexes": side_rows if recounted else convert_dtype(side_rows, LEGACY_SIDE_ROW),
        "ledger.months": ledger.tables.folded_months(folded_offset),
        "ledger.postings": waiting,
        "ledger.posted": written.to_bytes(8, "little"),
        **recounted,
    }


def _recount_parts(ledger: Ledger, folded_offset: int) -> dict[str, Rows | bytes]:
    """Return the parts that recounts need.

    There are none if no feature is recounted, so that the digest equals that of an older release.
    """
    recount_starts = {uid: one for uid, one in ledger.recount_starts.items() if one.offset < folded_offset}
    if not recount_starts:
        return {}
    times = {offset: time_ns for offset, time_ns in ledger.feature_times.items() if offset < folded_offset}
    openings = ledger.opening_balances.only_features([ledger.feature_index_of(uid) for uid in recount_starts])
    backdated = {offset: one for offset, one in ledger.backdated_rates.items() if offset < folded_offset}
    return {
        **({"ledger.backdated_rates": msgspec.msgpack.encode(backdated)} if backdated else {}),
        "ledger.versions": msgspec.msgpack.encode((times, recount_starts)),
        "ledger.usages": ledger.tables.folded_usages(folded_offset),
        "ledger.notes": ledger.notes.encode(folded_offset),
        "ledger.opening_grants": openings.grants.view(SAVED_WHOLE_GRANT),
        "ledger.opening_months": openings.months,
        **({"ledger.shed": shed} if (shed := ledger.shed.encode(folded_offset)) else {}),
    }


def restored_ledger(parts: Mapping[str, Any], salt: int) -> Ledger:
    """Return the ledger that the parts of a checkpoint hold.

    Raises:
        ValueError: the parts don't fit together.
        RemoteProtocolError: a feature can't be read.
    """
    ledger = Ledger(salt)
    ledger.billings.load(parts)
    ledger.subscriptions = Subscriptions(bytes(parts.get("ledger.subscriptions", b"")))
    ledger.account_caps = AccountCaps(bytes(parts.get("ledger.caps", b"")))
    ledger.marks = GrantMarks(bytes(parts.get("ledger.marks", b"")))
    ledger.payments = GrantPayments(bytes(parts.get("ledger.payments", b"")))
    ledger.recharges = Recharges(bytes(parts.get("ledger.recharges", b"")))
    if "ledger.features" not in parts:
        return ledger
    log = msgspec.msgpack.decode(bytes(parts["ledger.features"]), type=list[tuple[int, bytes]])
    if "ledger.versions" in parts:
        ledger.feature_times, ledger.recount_starts = msgspec.msgpack.decode(
            bytes(parts["ledger.versions"]), type=tuple[dict[int, int], dict[int, RecountStart]]
        )
        ledger.notes = Notes(bytes(parts["ledger.notes"]))
        ledger.shed = ShedSummaries(bytes(parts.get("ledger.shed", b"")))
        ledger.opening_balances = OpeningBalances.saved_as(
            *(np.array(parts[f"ledger.opening_{name}"]) for name in ("grants", "months"))
        )
    if "ledger.backdated_rates" in parts:
        ledger.backdated_rates = msgspec.msgpack.decode(
            bytes(parts["ledger.backdated_rates"]), type=dict[int, BackdatedRates]
        )
    ledger.restore_features([(offset, decode_feature(data)) for offset, data in log])
    usages = np.asarray(parts.get("ledger.usages", np.zeros(0, USAGE)))
    side_rows = np.asarray(parts.get("ledger.annexes", np.zeros(0, SAVED_SIDE_ROW)))
    months = np.asarray(parts.get("ledger.months", np.zeros(0, MONTH)))
    pending_events = np.asarray(parts.get("ledger.postings", np.zeros(0, PENDING_EVENT)))
    ledger.tables.fill(
        np.asarray(parts["ledger.grants"]), side_rows, months, usages, pending_events, len(ledger.features)
    )
    ledger.pending_events = PendingEvents(
        ledger.tables, int.from_bytes(parts.get("ledger.posted", b""), "little")
    )
    ledger.reservations.load(bytes(parts["ledger.reservations"]))
    if "ledger.counts" in parts:
        counts, texts = np.asarray(parts["ledger.counts"]), np.asarray(parts["ledger.count_texts"])
        ledger.restore_counts(from_checkpoint(counts, texts), texts)
    return ledger


def ledger_digest(ledger: Ledger, folded_offset: int, last_ns: int) -> int:
    """Return a 64-bit digest of the parts of a ledger; 0 where the ledger is empty."""
    pieces = [encode_feature(record) for offset, record in ledger.feature_log if offset < folded_offset]
    of_grants = 0
    if pieces:
        grants = ledger.tables.folded_grants(folded_offset)
        of_grants = core.digest_grants(grants, len(grants))
        if counted := _cap_count_parts(ledger, folded_offset, last_ns):
            counts, texts = counted["ledger.counts"], counted["ledger.count_texts"]
            of_grants += core.digest_counts(from_checkpoint(counts, texts), texts, len(counts))
        pieces.append(ledger.reservations.encode(folded_offset, last_ns))
    others = _usage_tracking_parts(ledger, folded_offset) | _account_parts(ledger, folded_offset)
    pieces += [part if isinstance(part, bytes) else part.tobytes() for part in others.values()]
    if not pieces:
        return 0
    state = hashlib.blake2b(b"".join(pieces), digest_size=8).digest()
    return (int.from_bytes(state, "little") + of_grants) & (2**64 - 1)
