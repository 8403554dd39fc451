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
