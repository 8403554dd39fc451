"""Finds rows of a file that already count as part of a load.

Ids are deduplicated separately for each load. If the same file is sent again without the load, the metric
would treat its rows as new usage.
"""

from __future__ import annotations

from functools import partial
from typing import Any, NamedTuple

import numpy as np

from tallymark import AsyncClient, NotAllowedError
from tallymark.reading.kept_time import in_kept_time
from tallymark_files.cells.columns import Ints
from tallymark_files.rows.event_columns import EventColumns, given_ids
from tallymark_protocol.definitions.loads import LoadState


class _Applied(NamedTuple):
    """A load that counts."""

    name: str
    code: str  # of its events
    months: list[tuple[int, int]]  # in which it has some


class Repeated(NamedTuple):
    """Events of a file that a load has already."""

    metric: str
    load: str
    events: int
    account: int | str  # of the first one
    time_ns: int | None


class RowsInLoads:
    """Finds a file's events in the loads of their metrics.

    Attributes:
        found: by metric and load what was found so far.
    """

    def __init__(self, client: AsyncClient) -> None:
        self._client = client
        self._loads: dict[str, list[_Applied]] = {}  # by metric
        self.found: dict[tuple[str, str], Repeated] = {}

    async def known(self, events: EventColumns) -> Ints:
        """Return the indexes of the events that loads have."""
        known: set[int] = set()
        if events.metric not in self._loads:
            self._loads[events.metric] = await self._applied(events.metric)
        for load in self._loads[events.metric]:
            if not _may_have(load, events.times):
                continue
            indexes = await self._repeated(load.code, events)
            if not indexes:
                continue
            index = min(indexes)
            first = Repeated(events.metric, load.name, 0, events.account_at(index), events.time_at(index))
            before = self.found.get((events.metric, load.name), first)
            self.found[events.metric, load.name] = before._replace(
                events=before.events + len(indexes - known)
            )
            known |= indexes
        return np.array(sorted(known), np.int64)

    async def _repeated(self, code: str, events: EventColumns) -> set[int]:
        """Return the indexes of the events that a load has, by whichever ids it was loaded."""
        indexes: set[int] = set()
        given = [given_ids(cells) for cells in events.given_ids]
        for ids in (events.ids, None if events.ids is events.made_ids else events.made_ids, *given):
            if ids is not None:
                receipt = await self._client.check_columns(code, **{**events.arguments(), "ids": ids})
                indexes.update(item.index for item in receipt.duplicates)
        return indexes

    async def _applied(self, metric: str) -> list[_Applied]:
        """Return the loads that count for a metric."""
        try:
            return [
                _Applied(load.name, load.applied_code, await self._months(load.applied_code))
                for load in await self._client.loads.list(metric)
                if load.state is LoadState.APPLIED
            ]
        except NotAllowedError:  # the key may only store events
            return []

    async def _months(self, code: str) -> list[tuple[int, int]]:
        series = await in_kept_time(partial(self._client.series, None, code, unit="month"))
        return [(month.start_ns, month.end_ns) for month, totals in series if totals.count]


def _may_have(load: _Applied, times: Any) -> bool:
    """Return whether a load has events in the months of some times."""
    if times is None:
        return bool(load.months)
    first, last = (int(times.min()), int(times.max())) if isinstance(times, np.ndarray) else (times, times)
    return any(start <= last and first < end for start, end in load.months)
