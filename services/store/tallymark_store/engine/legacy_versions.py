"""The checks that a leader needs only while a partition follows an older rules version (`fold.rules`).

That is the case during a rolling upgrade: the version rises once the stores of all replicas support it.
Until then the leader must write no record that the older release can't read.
"""

from __future__ import annotations

from tallymark_protocol.arithmetic.aggregations import FIRST_AGGREGATIONS
from tallymark_protocol.definitions.metrics import MetricRecord
from tallymark_protocol.errors import UnavailableError
from tallymark_store.fold import rules
from tallymark_store.partition.partition import Partition


def require_version(partition: Partition, version: int) -> None:
    """Raise UnavailableError if a partition follows an older rules version than `version`."""
    if partition.judged.rules.version < version:
        raise UnavailableError("a store in the cluster runs an older release: finish the upgrade")


def require_support_for(partition: Partition, record: MetricRecord) -> None:
    """Raise UnavailableError if a metric's schema needs a newer rules version than a partition follows."""
    if record.schema.has_retired_thresholds:
        require_version(partition, rules.V9_MONTHLY_USAGE)
    if record.schema.agg_type >= FIRST_AGGREGATIONS:
        require_version(partition, rules.V11_AMOUNTS_OVER_TIME)


def accepts_zone_updates(partition: Partition) -> bool:
    """Return whether a metric's time zone data may be updated. Rules version 1 ignores such updates."""
    return partition.judged.rules.ordered_from != rules.NEVER
