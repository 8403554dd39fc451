"""Flags accounts for review when a late event or a load affects their closed bills."""

from __future__ import annotations

from collections.abc import Sequence

import numpy as np
import numpy.typing as npt

from tallymark_protocol.chunks import layout as lay
from tallymark_protocol.chunks.single_events import account_numbers, metric_numbers, sent_times
from tallymark_protocol.definitions.loads import is_part
from tallymark_protocol.definitions.metrics import Part
from tallymark_protocol.messages import ReviewFlag
from tallymark_protocol.model import MetricSchema, PeriodType
from tallymark_protocol.periods.zones import TIME_END_NS
from tallymark_store.fold.billing.review_flags import ReviewFlags
from tallymark_store.fold.metrics.schemas import SchemaTable
from tallymark_store.fold.rules import V12_PLANS_AND_BILLS, LogRules

Ints = npt.NDArray[np.int64]
Bytes = npt.NDArray[np.uint8]


def load_slots(schemas: SchemaTable) -> frozenset[int]:
    """Return the slots of a partition's loads."""
    parts = {slot for slot in range(schemas.count) if is_part(schemas.record(slot).schema.code)}
    return frozenset(parts - set(schemas.voids_slots))


def carries_over(schema: MetricSchema) -> bool:
    """Return whether an event of a metric may change the lines of later months.

    Rollover of features isn't considered here: the ledger's recount sets those flags.
    """
    return schema.aggregation.is_over_time or schema.period_type in {PeriodType.YEAR, PeriodType.LIFETIME}


def earliest_load_event_ns(flags: ReviewFlags, schemas: SchemaTable, rules: LogRules, slot: int) -> int:
    """Return the time of a load's earliest event, or 0 if it is unknown or the slot isn't a load."""
    record = schemas.record(slot)
    is_load = is_part(record.schema.code) and slot not in schemas.voids_slots
    if not is_load or rules.version < V12_PLANS_AND_BILLS or schemas.offsets_of(slot)[0] < rules.bills_offset:
        return 0
    return flags.loads.get(record.uid, TIME_END_NS)


def flag_late_events(
    flags: ReviewFlags,
    schemas: SchemaTable,
    loads: frozenset[int],
    batch: tuple[Bytes, Ints, Bytes | None],
    offset: int,
    append_ns: int,
    *,
    has_ends: bool,
) -> None:
    """Flag the accounts with late events in a batch, and record each load's earliest event time.

    `batch` is the payload, its columns and its verdicts. `has_ends` says whether a flag may have an end time
    (`ReviewFlags.ends`), which depends on the log's rules version.
    """
    data, columns, verdicts = batch
    slots, metrics, times = (
        schemas.metrics_of(data, columns)[0].tolist(),
        metric_numbers(data, columns),
        sent_times(data, columns),
    )
    times = np.where(times == lay.TIME_ABSENT, append_ns, times)
    counts = np.array([slot >= 0 and schemas.has_billing_month_cells(slot) for slot in slots], np.bool_)[
        metrics
    ]
    if verdicts is not None:
        counts &= verdicts == 0
    for number, slot in enumerate(slots):
        if slot in loads and len(own := times[counts & (metrics == number)]):
            uid = schemas.record(slot).uid
            flags.loads[uid] = min(flags.loads.get(uid, TIME_END_NS), int(own.min()))
    late = np.flatnonzero(counts & (times < flags.until_ns))
    if not len(late):
        return
    late = late[times[late].argsort(kind="stable")]
    accounts, firsts, account_indexes = np.unique(
        account_numbers(data, columns)[late], return_index=True, return_inverse=True
    )
    is_bounded = [has_ends and slot >= 0 and not carries_over(schemas.record(slot).schema) for slot in slots]
    ends = np.zeros(len(accounts), np.int64)
    np.maximum.at(
        ends, account_indexes, np.where(np.array(is_bounded)[metrics[late]], times[late], TIME_END_NS)
    )
    for account, time_ns, until_ns in zip(
        accounts.tolist(), times[late[firsts]].tolist(), ends.tolist(), strict=True
    ):
        flags.flag(account, ReviewFlag(time_ns, time_ns), offset, is_effect=True, until_ns=until_ns)


def flag_load_switch(
    flags: ReviewFlags,
    schemas: SchemaTable,
    parts: tuple[Sequence[Part], Sequence[Part]],
    bills_offset: int,
    offset: int,
) -> None:
    """Flag all accounts if applying or reverting a load affects closed bills.

    `parts` are a metric's parts before and after a SCHEMA record.
    """
    before, after = ({part.uid: part for part in own if not part.subtracts} for own in parts)
    for uid in sorted({*before, *after}):
        slot = schemas.slot_of_uid(uid)
        if slot >= 0 and before.get(uid) != after.get(uid):
            is_earlier = schemas.offsets_of(slot)[0] < bills_offset  # loaded before event times were tracked
            since_ns = 0 if is_earlier else flags.loads.get(uid, TIME_END_NS)
            if since_ns < flags.until_ns:
                flags.flag(None, ReviewFlag(since_ns, since_ns), offset)
