"""Finds events of a file that are already stored under a different id.

An earlier load of the file may have taken ids from a column while this load derives them from the events'
content, or the reverse: because of its options, or because a duplicate id appeared only later. The first
releases identified a row without an id by its text. Numeric database ids may be stored as strings: those
releases loaded them as strings, and programs may send them as strings.
"""

from __future__ import annotations

import hashlib
from collections import Counter, defaultdict
from collections.abc import Collection, Iterable
from typing import Any, Final, NamedTuple

import msgspec
import numpy as np
import pyarrow as pa

from tallymark import AsyncClient, NotAllowedError, Receipt
from tallymark.history.corrections import has_voids
from tallymark.reading.kept_time import unless_deleted
from tallymark_files.cells.columns import Bools, Ints, missing_in
from tallymark_files.ingestion.earlier_properties import EarlierProperties
from tallymark_files.rows.event_columns import Batch, EventColumns, given_ids, sample_of
from tallymark_files.rows.event_ids import KEY_WORDS, KeyNumbers, Words, ids_of, text_keys
from tallymark_protocol.periods.boundaries import ALL_TIME

_ASKED_MAX: Final = 20  # metrics


class Known(NamedTuple):
    """Which events of a batch's part are stored under another id."""

    is_stored: Bools
    conflicts: Bools  # with other content


class EarlierLoads:
    """Looks for events of a file that are stored already, though under other ids.

    An early release has stored a file's rows from the first one on. So a few events of each batch show
    whether it did; only then every row is hashed.

    Args:
        client: a connected client.
        source: the name that tells the file apart.
        has_ids: whether the file's events have ids of their own.
        properties: finds events that are stored with other properties; None: nobody looks for them.
    """

    def __init__(
        self,
        client: AsyncClient,
        source: str,
        *,
        has_ids: bool,
        properties: EarlierProperties | None = None,
    ) -> None:
        self._client = client
        self._source = source.encode() + b"\0" if source else b""
        self._has_ids = has_ids
        self._properties = properties
        self._used: dict[str, bool] = {}  # by metric whether it has any usage
        self._was_loaded = False  # by an early release
        self._numbers = KeyNumbers()  # of rows by their hashes
        self._given = defaultdict[int, KeyNumbers](KeyNumbers)  # of each column's ids; -1: the events' own
        self._made = KeyNumbers()  # of events that have ids, by what they say
        # By what events say, how many are stored under made ids, beside those that the file's rows were found
        # to be.
        self._spare: Counter[bytes] = Counter()

    def close(self) -> None:
        """Delete temporary files."""
        self._numbers.close()
        self._made.close()
        if self._properties is not None:
            self._properties.close()
        for numbers in self._given.values():
            numbers.close()

    async def may_know(self, metrics: Collection[str]) -> bool:
        """Return whether an event of these metrics may be stored already."""
        return len(metrics) > _ASKED_MAX or any([await self._is_used(metric) for metric in metrics])

    async def known(self, batch: Batch, events: EventColumns) -> Known | None:
        """Return which events are stored under another id; None if none is."""
        if not await self._is_used(events.metric):
            return None
        found = [await self._by_texts(events)] if self._has_ids else []
        found.append(await self._by_other_ids(events))
        if self._properties is not None and not self._has_ids:
            is_stored = await self._properties.find(events)
            found.append(Known(is_stored, np.zeros_like(is_stored)))
        # The first releases read text alone. Events that are stored as they are need no look at their ids.
        if batch.source.kind in {"csv", "json"} and not await self._are_stored(events):
            found.append(await self._by_digests(batch, events))
        stored = [known for known in found if known is not None]
        if not stored:
            return None
        is_stored = np.logical_or.reduce([known.is_stored for known in stored])
        conflicts = np.logical_or.reduce([known.conflicts for known in stored])
        return Known(is_stored, conflicts & ~is_stored)

    async def _are_stored(self, events: EventColumns) -> bool:
        """Return whether a sample of the events, including the first and the last, is stored unchanged."""
        part = events.chosen(sample_of(len(events.indexes)))
        return (await self._check(part, part.ids)).n_duplicates == len(part.indexes)

    async def _by_texts(self, events: EventColumns) -> Known | None:
        """Look for ids that are numbers here, and texts there."""
        chosen = np.array([n for n, event_id in enumerate(events.ids) if isinstance(event_id, int)], np.int64)
        if not len(chosen):
            return None
        part = events.chosen(chosen)
        receipt = await self._check(part, list(map(str, part.ids)))
        if not receipt.n_duplicates and not receipt.n_conflicts:
            return None
        return known_by(receipt, chosen, len(events.indexes))

    async def _by_other_ids(self, events: EventColumns) -> Known | None:
        """Look for events that an earlier run stored under other ids: another column's, derived, or given."""
        if events.made_ids is None:
            return None
        said = np.ascontiguousarray(events.made_ids[:, :16]).view(np.uint64).reshape(-1, KEY_WORDS)
        has_given = np.zeros(len(said), np.bool_)
        for number, cells in enumerate(events.given_ids):
            # Under each id that load has stored one event. A later row that says the same is another one.
            keys = _text_keys(cells.to_pylist()) ^ said
            chosen = np.flatnonzero((self._given[number].next(keys) == 1) & ~missing_in(cells))
            # Other content under such an id is another event: the ids may be mere numbers of rows.
            has_given |= await self._stored(events, chosen, given_ids(cells.take(pa.array(chosen))))
        made, is_first = events.made_ids, np.ones(len(said), np.bool_)
        if self._has_ids:
            # A row that repeats an id is the event of the first such row, whose made id has the number 1.
            is_first = self._given[-1].next(_text_keys(events.ids)) == 1
            numbers = np.ones(len(said), np.uint32)
            numbers[is_first] = self._made.next(said[is_first])
            made = ids_of(said, numbers)
        all_indexes, has_made = np.arange(len(said)), np.zeros(len(said), np.bool_)
        is_mixed = bool(has_given.any() or self._spare)
        if self._has_ids or is_mixed:
            has_made = await self._stored(events, all_indexes, made)
        is_stored = has_given | has_made if self._has_ids else has_given.copy()
        if self._has_ids and (is_mixed or has_made.any()):
            has_given |= await self._stored(events, all_indexes, events.ids)
        # Equal events are interchangeable: their order in the file says nothing.
        for index in np.flatnonzero(has_given & has_made & is_first).tolist():
            self._spare[said[index].tobytes()] += 1
        for index in np.flatnonzero(~has_given & ~has_made & is_first).tolist() if self._spare else ():
            key = said[index].tobytes()
            if self._spare[key] > 0:
                self._spare[key] -= 1
                is_stored[index] = True
        return Known(is_stored, np.zeros_like(is_stored)) if is_stored.any() else None

    async def _stored(self, events: EventColumns, chosen: Ints, ids: Any) -> Bools:
        """Return which of all events are stored that lie at the indexes `chosen`, and have `ids` there."""
        count = len(events.indexes)
        if not len(chosen):
            return np.zeros(count, np.bool_)
        part = events if len(chosen) == count else events.chosen(chosen)
        return known_by(await self._check(part, ids), chosen, count).is_stored

    async def _by_digests(self, batch: Batch, events: EventColumns) -> Known | None:
        """Look for what the first releases stored: they knew rows by hashes of their texts."""
        count = len(events.indexes)
        if not self._was_loaded:
            chosen = sample_of(count)
            ids = [f"{digest.hex()}:1" for digest in self._digests(batch, events.indexes[chosen])]
            receipt = await self._check(events.chosen(chosen), ids)
            if not receipt.n_duplicates and not receipt.n_conflicts:
                return None
            self._was_loaded = True
        digests = self._digests(batch, events.indexes)
        keys = np.frombuffer(b"".join(digests), np.uint64).reshape(-1, 2)
        ids = [
            f"{digest.hex()}:{n}"
            for digest, n in zip(digests, self._numbers.next(keys).tolist(), strict=True)
        ]
        found = known_by(await self._check(events, ids), np.arange(count), count)
        # Other content comes from other options: the row counts as it did then.
        return Known(found.is_stored | found.conflicts, np.zeros(count, np.bool_))

    async def _is_used(self, metric: str) -> bool:
        if metric not in self._used:
            try:
                used = await unless_deleted(self._client.top_accounts(metric, ALL_TIME, limit=1))
                # Of a metric whose usage was voided, no account is left.
                self._used[metric] = used is None or bool(used) or await has_voids(self._client, metric)
            except NotAllowedError:  # the key may only store events
                self._used[metric] = True
        return self._used[metric]

    def _digests(self, batch: Batch, indexes: Ints) -> list[bytes]:
        """Return the hashes by which the first releases knew rows."""
        fields = batch.source.fields_of(indexes.tolist())
        found = []
        for index in indexes.tolist():
            row = fields[index]
            if batch.source.kind == "json":
                content = row[0].encode("utf-8", "surrogateescape")
            else:
                content = msgspec.json.encode(list(row))
            found.append(hashlib.blake2b(self._source + content, digest_size=16).digest())
        return found

    async def _check(self, events: EventColumns, ids: Any) -> Receipt:
        return await self._client.check_columns(events.metric, **{**events.arguments(), "ids": ids})


def _text_keys(ids: Iterable[Any]) -> Words:
    return text_keys(["" if one is None else str(one) for one in ids])


def known_by(receipt: Receipt, chosen: Ints, count: int) -> Known:
    """Return which of `count` events a receipt knows. Its own events lie at the indexes `chosen`."""
    found: Any = Known(np.zeros(count, np.bool_), np.zeros(count, np.bool_))
    found.is_stored[chosen[[item.index for item in receipt.duplicates]]] = True
    found.conflicts[chosen[[item.index for item in receipt.conflicts]]] = True
    return Known(*found)
