"""Moves closed bills and settled adjustments from memory to month records, in small steps.

Only a log from before rules version 13 has left them in memory.
"""

from __future__ import annotations

import asyncio
import logging
import weakref
from typing import Final

from tallymark_protocol.errors import TallymarkError
from tallymark_store.corrections.calls import CorrectionCalls
from tallymark_store.engine.store import Store
from tallymark_store.fold import Fold
from tallymark_store.fold.billing.correction_steps import ShedBills
from tallymark_store.partition.partition import Partition

_log = logging.getLogger(__name__)

STEP = ShedBills(pages=5, adjustments=300)  # one step takes about ten milliseconds on the event loop
_PENDING_BYTES_MAX: Final = 64 << 20  # above this size of unsaved month records, wait for a checkpoint
_PAUSE_S: Final = 1.0


class BillShedding:
    """Moves old bills to month records in the partitions that a store leads.

    Any call about bills starts the work, so the hourly review starts it at the latest.
    """

    def __init__(self, store: Store, corrections: CorrectionCalls) -> None:
        self._store = store
        self._corrections = corrections
        self._begun_folds: weakref.WeakSet[Fold] = weakref.WeakSet()  # being shed, or already shed

    def start(self, partition: Partition) -> None:
        """Start shedding in the background, if the partition has anything to shed."""
        fold = partition.fold
        if fold not in self._begun_folds and fold.adjustments.has_records:
            self._begun_folds.add(fold)
            if _has_bills_to_shed(fold):
                self._store.appends.run(self._shed_all(partition, fold))

    async def _shed_all(self, partition: Partition, fold: Fold) -> None:
        try:
            while partition.fold is fold and _has_bills_to_shed(fold):
                async with self._corrections.locked(partition):
                    if has_capacity := fold.month_records.pending_bytes < _PENDING_BYTES_MAX:
                        self._store.control_records.append_correction(partition, STEP)
                        await self._corrections.wait_folded(partition)
                await asyncio.sleep(0 if has_capacity else _PAUSE_S)
        except TallymarkError as error:
            self._begun_folds.discard(fold)
            _log.info("partition %d: moving old bills to files is delayed: %s", partition.partition, error)


def _has_bills_to_shed(fold: Fold) -> bool:
    return bool(
        fold.bills.closed.pages or fold.bills.closed.entries or any(fold.adjustments.settled_in_memory())
    )
