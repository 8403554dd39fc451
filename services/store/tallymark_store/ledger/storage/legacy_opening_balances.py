"""Opening balances: the grants and months that a feature had when the ledger began to recount it.

Only a feature that was created before rules version 12, or without usage tracking, has them. The ledger has
no usage rows from before that point, so a recount starts from these balances.
"""

from __future__ import annotations

from collections.abc import Collection

import numpy as np

from tallymark_store.ledger.storage.tables import (
    HARD_OVERAGE,
    MONTH,
    SAVED_WHOLE_GRANT,
    WHOLE_GRANT,
    Rows,
    Tables,
)


class OpeningBalances:
    """The opening balances of one ledger. Immutable.

    Attributes:
        grants: WHOLE_GRANT rows, sorted by account.
        months: MONTH rows, sorted by account.
    """

    def __init__(self, grants: Rows | None = None, months: Rows | None = None) -> None:
        self.grants = np.zeros(0, WHOLE_GRANT) if grants is None else grants
        self.months = np.zeros(0, MONTH) if months is None else months
        self._accounts = self.grants["account"].copy(), self.months["account"].copy()

    @classmethod
    def saved_as(cls, grants: Rows, months: Rows) -> OpeningBalances:
        """Return the opening balances that a checkpoint has. Raises ValueError."""
        if (grants.dtype, months.dtype) != (SAVED_WHOLE_GRANT, MONTH):
            raise ValueError("the opening balances have other fields")
        return cls(grants.view(WHOLE_GRANT), months)

    def of(self, account: int, feature_index: int) -> tuple[Rows, Rows]:
        """Return an account's grants and months of a feature."""
        if not len(self.grants):
            return self.grants, self.months
        number = np.uint64(account)
        grants, months = (
            rows[accounts.searchsorted(number) : accounts.searchsorted(number, side="right")]
            for rows, accounts in zip((self.grants, self.months), self._accounts, strict=True)
        )
        return grants[grants["feature"] == feature_index], months[months["feature"] == feature_index]

    def with_features_added(self, tables: Tables, feature_indexes: Collection[int]) -> OpeningBalances:
        """Return a copy that also has the current rows of some more features as their opening balances."""
        chosen = np.isin(tables.grants["feature"], list(feature_indexes))
        grants = np.zeros(int(chosen.sum()), WHOLE_GRANT)
        for rows in (tables.grants[chosen], tables.side_rows_of(np.flatnonzero(chosen))):
            grants[list(rows.dtype.names or ())] = rows
        months = tables.months[np.isin(tables.months["feature"], list(feature_indexes))]
        return OpeningBalances(
            _merged_by_account(self.grants, grants), _merged_by_account(self.months, months)
        )

    def only_features(self, feature_indexes: Collection[int]) -> OpeningBalances:
        """Return a copy with only the opening balances of some features."""
        return OpeningBalances(
            *(rows[np.isin(rows["feature"], list(feature_indexes))] for rows in (self.grants, self.months))
        )


def clear_prepaid(tables: Tables, feature_indexes: list[int], offset: int) -> None:
    """Zero "prepaid" in the months of some features, because recounts use that field as HARD_OVERAGE."""
    months = tables.months
    for row in np.flatnonzero(
        np.isin(months["feature"], feature_indexes) & (months["prepaid"] != 0)
    ).tolist():
        tables.save_month(offset, row)[HARD_OVERAGE] = 0


def _merged_by_account(*tables: Rows) -> Rows:
    rows = np.concatenate(tables)
    found: Rows = rows[rows["account"].argsort(kind="stable")]
    return found
