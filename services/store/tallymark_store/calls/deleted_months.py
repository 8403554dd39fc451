"""Refuses reads of feature usage in months that retention has deleted (ADR 52).

A deleted month looks like a month without usage, and a month may be deleted during a read. The check
therefore runs after the result is computed.
"""

from __future__ import annotations

from tallymark_protocol.model import PeriodType
from tallymark_protocol.periods.account_months import MARGIN_NS
from tallymark_protocol.periods.boundaries import PeriodSpec, month_of, resolve
from tallymark_store.partition.partition import Partition


def first_kept_ns(partition: Partition, feature_index: int) -> int:
    """Return an instant by which all deleted months of a feature have ended; 0 if no month is deleted."""
    horizons = partition.judged.rules.horizons
    return max(_calendar_kept_ns(partition, feature_index), horizons.start_ns) if horizons.month else 0


def _calendar_kept_ns(partition: Partition, feature_index: int) -> int:
    judged = partition.judged
    return month_of(
        judged.rules.horizons.start_ns + MARGIN_NS, judged.ledger.features[feature_index].zone
    ).start_ns


def check_feature_months_kept(
    partition: Partition, account: int | None, feature_index: int, spec: PeriodSpec, now_ns: int
) -> None:
    """Refuse a read of a feature's deleted months, for one account or for all. Raises InvalidRequestError."""
    horizons, ledger = partition.judged.rules.horizons, partition.judged.ledger
    if not horizons.month:
        return
    zone = ledger.features[feature_index].zone
    kept_ns = _calendar_kept_ns(partition, feature_index)
    if account is None:
        is_deleted = resolve(spec, now_ns, PeriodType.CALENDAR, 1, zone).start_ns < kept_ns
    else:
        months = ledger.billings.months_of(account).named(spec, now_ns, zone)
        is_deleted = any(month.end_ns <= first_kept_ns(partition, feature_index) for month in months)
    if is_deleted:
        raise horizons.deleted_error(kept_ns)
