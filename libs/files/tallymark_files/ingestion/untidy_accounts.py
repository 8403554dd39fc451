"""Finds the rows that tidying would move from one customer to another, as from "bob " to "bob".

Such a row is refused if an account has exactly the name that the file has. The row can't count for that
account instead: event ids are derived from the tidied name, so a file that is loaded again would count twice.
"""

from __future__ import annotations

from typing import Final

import pyarrow as pa
import pyarrow.compute as pc

from tallymark import AsyncClient, internal
from tallymark_files.rows.event_columns import Batch
from tallymark_files.rows.texts import tidy_text

_KNOWN_MAX: Final = 100_000


class UntidyAccounts:
    """Looks up the untidy account names of one file."""

    def __init__(self, client: AsyncClient) -> None:
        self._client = client
        self._unregistered: set[str] = set()

    async def refusals(self, batch: Batch) -> dict[int, str]:
        """Return why rows are refused, by their indexes. Raises TallymarkError."""
        asked = [name for name in batch.untidy_accounts if name not in self._unregistered]
        registered = await internal.registered_names(self._client, asked)
        if len(self._unregistered) < _KNOWN_MAX:
            self._unregistered.update(set(asked).difference(registered))
        if not registered:
            return {}
        indexes = pc.indices_nonzero(pc.is_in(batch.account_cells, pa.array(registered)))
        names = batch.account_cells.take(indexes).to_pylist()
        return {
            index: f"the account {name!a} exists, but a file's text is trimmed and normalised, so the row "
            f"would count for {tidy_text(name)!a}: send this usage with the SDK or the HTTP API"
            for index, name in zip(indexes.to_pylist(), names, strict=True)
        }
