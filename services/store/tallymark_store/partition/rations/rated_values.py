"""The dimension values that have a rate. A full store accepts them from all its accounts (ADR 78)."""

from __future__ import annotations

from tallymark_core.library import core
from tallymark_store.fold import SchemaTable
from tallymark_store.fold.metrics.dimensions import WIDTH, Dimensions
from tallymark_store.ledger import Ledger


class RatedValues:
    """Follows a partition's features. The core can search the result like a fold's dimensions."""

    def __init__(self) -> None:
        self._values = Dimensions()
        self._made_for = (-1, 0, 0)

    def of(self, ledger: Ledger, schemas: SchemaTable) -> Dimensions:
        """Return the values that have, or have had, a rate of their own."""
        definitions = schemas.changes, len(ledger.feature_log), len(ledger.backdated_rates)
        if definitions != self._made_for:
            self._values, self._made_for = Dimensions(), definitions
            for slot in range(schemas.count):
                record = schemas.record(slot)
                rated = ledger.versions.values_with_own_rates(record.uid)
                for at, dimension in enumerate(record.schema.filters):
                    for text in map(str.encode, rated.get(dimension.key, ())):
                        self._values.ensure(0, 1, len(text))
                        core.add_value(self._values.arrays.native, text, len(text), slot * WIDTH + at, 0)
        return self._values
