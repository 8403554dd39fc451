"""Checks whether an account already has usage in the billing months that a new billing day would create.

The cells of those months would lack that usage, and the ledger has to recount it.
"""

from __future__ import annotations

from typing import Final

from tallymark_protocol import limits
from tallymark_protocol.periods.instants import SECOND_NS
from tallymark_protocol.periods.zones import TIME_END_NS
from tallymark_store.calls.partition_reads import PartitionReads
from tallymark_store.fold.reads.account_totals import period_stats
from tallymark_store.fold.rules import V13_TERMS
from tallymark_store.ledger.storage.usage_rows import usage_rows
from tallymark_store.partition.partition import Partition
from tallymark_store.partition.takes import raw_events_since_ns
from tallymark_store.queries.raw_reads import Window

_PERIODS_MAX: Final = 400  # per metric; with more periods, usage is assumed without reading them
_RECOUNT_NS: Final = 300 * SECOND_NS  # time reserved to recount a month before it is sealed


def may_have_usage(
    partition: Partition, reads: PartitionReads, account: int, from_ns: int, now_ns: int
) -> bool:
    """Return whether the log may have an event of an account with an event time of `from_ns` or later.

    Raises DamagedError.
    """
    fold, ahead_ns = partition.fold, limits.TIME_FUTURE_NS_MAX
    if partition.judged.schemas.count > fold.schemas.count:
        return True
    unfolded = Window(account, (from_ns, TIME_END_NS), (partition.applied, partition.log_end))
    has_unfolded = partition.applied < partition.log_end and reads.of(partition).raw.may_have_events(unfolded)
    for slot in filter(fold.schemas.has_billing_month_cells, range(fold.schemas.count)):
        time_ns = from_ns
        for _ in range(_PERIODS_MAX):
            stats, _, time_ns = period_stats(fold, account, slot, max(time_ns, 0))
            # A cell records the earlier of event time and append time, hence the margin.
            if (
                stats is not None
                and stats.count
                and (stats.last_event_at or TIME_END_NS) >= from_ns - ahead_ns
            ):
                return True
            if time_ns > now_ns + ahead_ns:
                break
        else:
            return True
        if has_unfolded and reads.of(partition).raw.events(slot, unfolded).run().events:
            return True
    return False


def sealed_usage_until(partition: Partition, account: int, from_ns: int, sealing_ns: int) -> int:
    """Return the end of an account's last sealed period that has usage and ends after `from_ns`, or 0.

    Raises DamagedError.
    """
    fold, found = partition.fold, 0
    for slot in filter(fold.schemas.has_billing_month_cells, range(fold.schemas.count)):
        record, time_ns = fold.schemas.record(slot), max(from_ns, 0)
        open_ns = fold.billings.months_of(account).open_since(record.schema, record.zone, sealing_ns)
        while time_ns < open_ns:
            stats, _, time_ns = period_stats(fold, account, slot, time_ns)
            if stats is not None and stats.count:
                found = max(found, min(time_ns, open_ns))
    return found


def fixed_usage_until(partition: Partition, account: int, from_ns: int, now_ns: int, sealing_ns: int) -> int:
    """Return the end of an account's feature usage that no recount can move to another month.

    Usage is fixed if it is in an opening balance, if its raw events were deleted, or if it would leave a
    sealed month. Returns 0 if no such usage ends after `from_ns`.
    """
    ledger, schemas, found = partition.judged.ledger, partition.judged.schemas, [0]
    ledger.sync_metrics(schemas)
    for feature_index, record in enumerate(ledger.features):
        if record.deleted or (first := next(ledger.tables.chain(account, feature_index), -1)) < 0:
            continue
        recount_start = ledger.versions.recount_starts.get(feature_index)
        if recount_start is None or partition.judged.rules.version < V13_TERMS:
            found += [min(end_ns, now_ns + 1) for _, end_ns, *_ in ledger.months_of(first)]
            continue
        opened_ns = recount_start.append_ns if recount_start.has_opening_balance else 0
        found += [
            min(end_ns, opened_ns)
            for end_ns in ledger.opening_balances.of(account, feature_index)[1]["end_ns"].tolist()
        ]
        kept_ns = max(raw_events_since_ns(ledger, schemas, feature_index, now_ns), opened_ns)
        slots = [slot for slot in map(schemas.slot_of_uid, record.metrics) if slot >= 0]
        graces = [schemas.record(slot).schema.grace_seconds for slot in slots]
        sealed_ns = max(
            (sealing_ns - one * SECOND_NS + _RECOUNT_NS for one in graces if one is not None), default=0
        )
        for row in usage_rows(ledger.tables, first):
            if row.cost:
                found.append(row.last_ns + 1 if row.start_ns < kept_ns else min(row.last_ns + 1, sealed_ns))
        shed = ledger.shed.of(account, feature_index)
        found.append(min(shed.last_ns + 1, sealed_ns))
        if shed.first_ns < kept_ns:  # shed rows aren't loaded here, but none extends past its month
            found.append(min(shed.last_ns + 1, ledger.month_of(account, feature_index, kept_ns - 1).end_ns))
    return max(found) if max(found) > from_ns else 0
