"""Finds corrected rows for an applied load that programs also sent as events.

An applied load isn't compared with its metric again.
"""

from __future__ import annotations

from typing import Final, NamedTuple

import numpy as np

from tallymark import AsyncClient, InvalidRequestError, NotAllowedError
from tallymark_files.ingestion.earlier_ids import Known, known_by
from tallymark_files.rows.event_columns import EventColumns
from tallymark_files.rows.event_ids import ID_BYTES

_LOOKED_AT_MAX: Final = 100  # rows, each with a question


class Sent(NamedTuple):
    """Rows that equal events which the metric has under other ids."""

    metric: str
    rows: int
    account: str  # of the first one
    time_ns: int


class SentAsWell:
    """Finds events that a metric has beside its loads.

    Attributes:
        equal: by metric the rows that may be events which somebody has sent. They count.
    """

    def __init__(self, client: AsyncClient) -> None:
        self._client = client
        self._looked_at = 0
        self.equal: dict[str, Sent] = {}

    async def known(self, events: EventColumns) -> Known:
        """Return which events the metric has under their own ids."""
        receipt = await self._client.check_columns(events.metric, **events.arguments())
        count = len(events.indexes)
        found = known_by(receipt, np.arange(count), count)
        for index in np.flatnonzero(~(found.is_stored | found.conflicts)).tolist():
            if self._looked_at < _LOOKED_AT_MAX:
                self._looked_at += 1
                await self._compare(events, index)
        return found

    async def _compare(self, events: EventColumns, index: int) -> None:
        """Look for an event of the same time and value."""
        account, value, time = events.account_at(index), events.value_at(index), events.time_at(index)
        if time is None:
            return
        try:
            page = await self._client.page_of_events(account, time, time + 1, metric_code=events.metric)
        except NotAllowedError, InvalidRequestError:  # the key may not read events, or they were dropped
            return
        # Ids of so many bytes are those that loads make: equal events of files are known by them.
        others = [
            one
            for one in page
            if not one.load and not (isinstance(one.id, bytes) and len(one.id) == ID_BYTES)
        ]
        if any(one.value == value for one in others):
            first = Sent(events.metric, 0, page[0].account, time)
            before = self.equal.get(events.metric, first)
            self.equal[events.metric] = before._replace(rows=before.rows + 1)
