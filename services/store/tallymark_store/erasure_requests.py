"""What the coordinator has of erasures, by partition, for a store's leaders and its purger."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Callable

from tallymark_protocol.values.identifiers import partition_of
from tallymark_runtime.catalogs.erasures import ErasureCatalog, ErasureRecord
from tallymark_runtime.coordinator import Coordinator


class ErasureRequests:
    """Follows the erasures. Start and close its catalog.

    Args:
        coordinator: has the records.
        partition_count: the cluster's number of partitions.
        on_erasure: called with each sign that the cluster has erasures.
    """

    def __init__(
        self, coordinator: Coordinator, partition_count: int, on_erasure: Callable[[], None]
    ) -> None:
        self.catalog = ErasureCatalog(coordinator, self._on_record, on_erasure)
        self.partition_count = partition_count
        self._on_erasure = on_erasure
        self._newest: dict[int, int] = {}  # by partition: the revision of its last request
        # By partition: the epoch of this store's last leadership, and the keys of the records that aren't
        # known to be committed in that epoch.
        self._epochs: dict[int, int] = {}
        self._due = defaultdict[int, dict[bytes, None]](dict)

    @property
    def has_erasure(self) -> bool:
        """Whether the cluster has an erasure, with a record or filed."""
        return bool(self._newest or self.catalog.filed_revision)

    def revision_of(self, number: int) -> int:
        """Return a revision after which no erasure of a partition was requested; 0 if none ever was.

        The store may have missed the records of filed erasures.
        """
        return max(self._newest.get(number, 0), self.catalog.filed_revision)

    def partition_of(self, record: ErasureRecord) -> int:
        """Return the partition of a record's accounts."""
        return partition_of(record.accounts[0], self.partition_count)

    def _on_record(self, record: ErasureRecord) -> None:
        number = self.partition_of(record)
        # If another store has logged the erasure, this store's next epoch looks at all records.
        if number in self._epochs and not record.erasure.is_logged:
            self._due[number][record.item.key] = None
        self._newest[number] = max(self._newest.get(number, 0), record.item.create_revision)
        self._on_erasure()

    def due(self, number: int, epoch: int) -> list[ErasureRecord]:
        """Return the records that the leader of an epoch has yet to find in its log, or to write there."""
        records = self.catalog.records
        if self._epochs.get(number) != epoch:
            self._epochs[number] = epoch
            self._due[number] = {
                key: None for key, one in records.items() if self.partition_of(one) == number
            }
        self._due[number] = {key: None for key in self._due[number] if key in records}
        return [records[key] for key in self._due[number]]

    def note_logged(self, number: int, epoch: int, records: list[ErasureRecord]) -> None:
        """Note that the erasures of some records are committed in an epoch."""
        if self._epochs.get(number) == epoch:
            for record in records:
                self._due[number].pop(record.item.key, None)

    def stop_leading(self, number: int) -> None:
        """Keep nothing for a partition that this store doesn't lead."""
        self._epochs.pop(number, None)
        self._due.pop(number, None)
