"""Finds events that are already stored with other properties, because an export gained or lost a column.

An event without its own id is identified by its content, which includes its properties. If a file gained or
lost a dimension's column, this module looks its events up in the form that the earlier file gave them. Such
an event counts once and keeps its stored properties. The same holds if a dimension such as `estimated` has
another value by now.

Events that only resemble stored events may be new usage. The rows of a previously loaded export match as a
block: nearly all events between the first and the last match are stored. If fewer are stored, the case can't
be decided, and the events count.
"""

from __future__ import annotations

import asyncio
import itertools
from collections.abc import Callable, Iterator, Sequence
from functools import partial
from typing import Any, Final, NamedTuple

import numpy as np

from tallymark import OTHER, AsyncClient, InvalidRequestError, NotAllowedError
from tallymark.reading.kept_time import in_kept_time
from tallymark_core.library import core
from tallymark_files.cells.columns import Bools, Ints
from tallymark_files.recognition.column_names import FINALITY, words_of
from tallymark_files.rows.event_columns import EventColumns, sample_of
from tallymark_files.rows.event_ids import KEY_WORDS, KeyNumbers, Words, ids_of
from tallymark_files.rows.texts import property_keys
from tallymark_protocol.model import MetricSchema

_SUBSETS_MAX: Final = 15  # of gained columns; of more, each alone and all together are tried
_VALUES_MAX: Final = 50  # different values of lost columns
_NEARLY_ALL: Final = 0.9


class _Change(NamedTuple):
    """How an earlier file has said the properties."""

    without: frozenset[str] = frozenset()
    more: tuple[tuple[str, str], ...] = ()

    def of(self, properties: dict[str, str]) -> tuple[tuple[str, str], ...]:
        """Return the properties of that file's event."""
        kept = {key: value for key, value in properties.items() if key not in self.without}
        return tuple(sorted((kept | dict(self.more)).items()))


class _Said(NamedTuple):
    """What some events say with a change of their properties."""

    keys: Words
    is_altered: Bools  # whether an event says something else without the change
    counted: KeyNumbers  # of the events that say so


class _Guess:
    """Columns that an earlier file may have lacked or had; `changes` are its events' possible properties."""

    def __init__(
        self, keys: tuple[str, ...], changes: Sequence[_Change], *, is_revision: bool = False
    ) -> None:
        self.is_revision = is_revision  # whether both files have the columns, with other values
        self.keys = keys
        self.changes = changes
        self.is_met = False  # whether an event of the file was stored so
        self._numbers = [KeyNumbers() for _ in changes]

    @property
    def may_leave_some(self) -> bool:
        """Whether a change may leave some events of the file as they are, because they lack the column."""
        return any(change.without for change in self.changes)

    def said(self, events: EventColumns, index: int) -> Iterator[_Said]:
        """Yield the events' keys under each change; `index` is where the properties start in the words."""
        numbers = (
            np.zeros(len(events.indexes), np.int64)
            if events.properties is None
            else events.properties.numbers
        )
        sets: list[Any] = [{}, *([] if events.properties is None else events.properties.sets)]
        own = [_Change().of(one) for one in sets]
        for change, counted in zip(self.changes, self._numbers, strict=True):
            changed = [change.of(one) for one in sets]
            is_altered = np.array([one != other for one, other in zip(own, changed, strict=True)])
            rows = events.words.copy()
            rows[:, index : index + KEY_WORDS] = property_keys(changed)[numbers]
            keys: Words = np.empty((len(rows), KEY_WORDS), np.uint64)
            core.digest_rows(rows, len(rows), rows.shape[1], keys)
            yield _Said(keys, is_altered[numbers], counted)

    def count_unaltered(self, parts: Iterator[EventColumns], index: int) -> None:
        """Count the file's events that a change leaves as they are: they take the first numbers of a key."""
        for events in parts:
            for said in self.said(events, index):
                said.counted.next(said.keys[~said.is_altered])

    def close(self) -> None:
        """Delete temporary files."""
        for numbers in self._numbers:
            numbers.close()


class Resembling(NamedTuple):
    """Events of a file that are stored with other properties."""

    metric: str
    keys: tuple[str, ...]  # of the dimensions by which they differ
    events: int
    account: int | str  # of the first one
    time_ns: int | None
    is_revision: bool  # whether they are stored with other values of these dimensions


class EarlierProperties:
    """Finds a file's events that are stored with other properties.

    Args:
        client: a connected client.
        schemas: the metrics by code.
        columns: the keys of the properties that the file has.
        has_source: whether a name tells the file's events apart.
        read_again: returns all events of a metric that the file has; None: the file can be read only once.

    Attributes:
        known: what was found, and doesn't count again.
        unsure: what may be further usage, and counts.
    """

    def __init__(
        self,
        client: AsyncClient,
        schemas: dict[str, MetricSchema],
        columns: Sequence[str],
        *,
        has_source: bool,
        read_again: Callable[[str], Iterator[EventColumns]] | None,
    ) -> None:
        self._client = client
        self._schemas = schemas
        self._columns = columns
        self._properties_at = -2 * KEY_WORDS if has_source else -KEY_WORDS
        self._read_again = read_again
        self._guesses: dict[str, list[_Guess]] = {}  # by metric
        self.known: list[Resembling] = []
        self.unsure: list[Resembling] = []

    def close(self) -> None:
        """Delete temporary files."""
        for guess in itertools.chain(*self._guesses.values()):
            guess.close()

    async def find(self, events: EventColumns) -> Bools:
        """Return which events are stored with other properties."""
        found = np.zeros(len(events.indexes), np.bool_)
        if events.words is None:
            return found
        if events.metric not in self._guesses:
            self._guesses[events.metric] = [guess async for guess in self._possible(events.metric)]
        guesses = self._guesses[events.metric]
        if not guesses:
            return found
        part = events.chosen(sample_of(len(events.indexes)))
        part = part.chosen(np.flatnonzero(~await self._stored(part, part.ids)))
        if not len(part.indexes):
            return found
        index = events.words.shape[1] + self._properties_at
        is_own = None
        for guess in guesses:
            if not guess.is_met:
                await self._try(guess, part, index)
            if guess.is_met:
                is_own = await self._stored(events, events.ids) if is_own is None else is_own
                found |= await self._look(events, guess, index, is_own | found)
        return found

    async def _try(self, guess: _Guess, part: EventColumns, index: int) -> None:
        """Look whether one of a few events is stored as a guess has it."""
        for said in guess.said(part, index):
            ids = ids_of(said.keys, np.ones(len(said.keys), np.uint32))
            if (said.is_altered & await self._stored(part, ids)).any():
                guess.is_met = True
        if guess.is_met and guess.may_leave_some and self._read_again is not None:
            await asyncio.to_thread(guess.count_unaltered, self._read_again(part.metric), index)

    async def _look(self, events: EventColumns, guess: _Guess, index: int, is_known: Bools) -> Bools:
        """Return which events, of those that aren't known, are stored as a guess has them.

        Equal events are interchangeable. So the stored events that no event of the file equals are as many of
        the file's altered events, whichever these are.
        """
        found = np.zeros(len(events.indexes), np.bool_)
        for said in guess.said(events, index):
            chosen = np.flatnonzero(said.is_altered & ~is_known & ~found)
            if len(chosen):
                keys = said.keys[chosen]
                found[chosen] = await self._stored(
                    events.chosen(chosen), ids_of(keys, said.counted.next(keys))
                )
        if not found.any():
            return found
        times = events.times if isinstance(events.times, np.ndarray) else np.zeros(len(found), np.int64)
        between = (times >= times[found].min()) & (times <= times[found].max())
        known = np.count_nonzero((found | is_known) & between)
        # Where the file can't be read again, later rows may be the stored events.
        is_certain = self._read_again is not None or not guess.may_leave_some
        is_earlier = is_certain and known >= _NEARLY_ALL * np.count_nonzero(between)
        first = int(np.argmax(found))
        one = Resembling(
            events.metric,
            guess.keys,
            int(np.count_nonzero(found)),
            events.account_at(first),
            events.time_at(first),
            guess.is_revision,
        )
        (self.known if is_earlier else self.unsure).append(one)
        return found if is_earlier else np.zeros_like(found)

    async def _possible(self, metric: str) -> Any:
        """Yield the columns that the earlier file may have lacked, had, or had with other values."""
        own = [item.key for item in self._schemas[metric].filters]
        present = [key for key in own if key in self._columns]
        sizes = range(1, len(present) + 1)
        subsets = [keys for size in sizes for keys in itertools.combinations(present, size)]
        if len(subsets) > _SUBSETS_MAX:
            subsets = [keys for keys in subsets if len(keys) in (1, len(present))]
        for keys in subsets:
            yield _Guess(keys, [_Change(without=frozenset(keys))])
        for key in present:
            if FINALITY.intersection(words_of(key)[-1:]):
                values = await self._stored_values(metric, (key,)) or [((key, "true"),), ((key, "false"),)]
                changes = [_Change(frozenset({key}), pairs) for pairs in values]
                yield _Guess((key,), changes, is_revision=True)
        lost = tuple(key for key in own if key not in self._columns)
        if lost and (values := await self._stored_values(metric, lost)):
            yield _Guess(lost, [_Change(more=pairs) for pairs in values])

    async def _stored_values(self, metric: str, keys: tuple[str, ...]) -> list[tuple[tuple[str, str], ...]]:
        """Return the values of stored events in some dimensions; none if they are unknown or too many."""
        try:
            rows = await in_kept_time(partial(self._client.breakdown, None, metric, group_by=list(keys)))
        except NotAllowedError, InvalidRequestError:  # the key may only store events, or too many values
            return []
        values = [
            tuple((key, value) for key, value in row.group.items() if isinstance(value, str))
            for row in rows
            if OTHER not in row.group.values()
        ]
        values = [pairs for pairs in values if pairs]
        return values if len(values) <= _VALUES_MAX else []

    async def _stored(self, events: EventColumns, ids: Any) -> Bools:
        """Return which events are stored under some ids.

        These are hashes of what events say, so other content has other properties.
        """
        receipt = await self._client.check_columns(events.metric, **{**events.arguments(), "ids": ids})
        found = np.zeros(len(events.indexes), np.bool_)
        indexes: Ints = np.array([item.index for item in (*receipt.duplicates, *receipt.conflicts)], np.int64)
        found[indexes] = True
        return found
