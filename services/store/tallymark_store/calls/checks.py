"""The checks that several handlers share."""

from __future__ import annotations

from tallymark_protocol.definitions.metrics import MetricRecord
from tallymark_protocol.errors import ErrorCode, NotFoundError, UnavailableError
from tallymark_store.engine.store import Store
from tallymark_store.partition.partition import Partition


def check_still_leading(store: Store, number: int, generation: int, *, is_valid: bool = True) -> None:
    """Raise UnavailableError unless the store has led a partition ever since `generation` was read.

    `is_valid` is a further condition of the caller, usually that the store's lease is valid.
    """
    store.serving(number)
    if store.generation(number) != generation or not is_valid:
        raise UnavailableError(
            f"partition {number} is not led by this store any more", code=ErrorCode.NOT_LEADER
        )


def require_rules(store: Store, partition: Partition, version: int, problem: str) -> None:
    """Upgrade a partition's rules if they are below `version`. Raises UnavailableError if that fails."""
    if partition.judged.rules.version < version:
        store.raise_rules(partition)
    if partition.judged.rules.version < version:
        raise UnavailableError(f"{problem}: finish the upgrade")


async def find_metric(store: Store, code: str) -> MetricRecord:
    """Return a metric, asking the coordinator if the catalog lacks it. Raises NotFoundError."""
    record = store.catalog.get(code) or await store.catalog.fetch(code)
    if record is None:
        raise NotFoundError(f"there is no metric {code!r:.80}", code=ErrorCode.UNKNOWN_METRIC)
    return record


async def find_feature_index(store: Store, partition: Partition, code: str) -> int:
    """Return a feature's index in the ledger, first writing the feature to the log if needed."""
    record = await store.features.fetch(code)
    if record is None:
        raise NotFoundError(f"there is no feature {code!r:.80}", code=ErrorCode.NOT_FOUND)
    uid = record.uid
    feature_index = partition.judged.ledger.feature_index_of(uid)
    if feature_index < 0:
        store.raise_rules(partition)
        store.control_records.refresh_schemas(store.leading(partition.partition))
        feature_index = partition.judged.ledger.feature_index_of(uid)
    if feature_index < 0:
        raise UnavailableError(
            "features require all stores in the cluster to run a release that supports them: finish the "
            "upgrade"
        )
    return feature_index
