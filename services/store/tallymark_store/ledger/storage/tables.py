"""The ledger rows that the core updates: grants, months, usage and postings.

Before an uncommitted record changes a grant, month or usage row, the previous row is saved. A store that
stops leading can then roll the change back, and checkpoints and digests can reflect the folded offset.
"""

from __future__ import annotations

from bisect import bisect_left
from collections.abc import Iterable, Iterator
from typing import Any, Final

import numpy as np
import numpy.typing as npt

from tallymark_core.layouts import ChangeHints, LedgerCounters
from tallymark_core.library import Structure, core
from tallymark_protocol.arithmetic import int128
from tallymark_protocol.periods.zones import TIME_END_NS
from tallymark_store.distinct_values import sorted_distinct
from tallymark_store.fold.tables.growing_arrays import Arena
from tallymark_store.fold.tables.hash_index import Index
from tallymark_store.ledger.storage.arrays import Ints
from tallymark_store.ledger.storage.tranches import Tranches

Rows = npt.NDArray[Any]
Row = Any  # of `Rows`: its fields are read and written by name


def _fields(kind: str, names: str, *shape: int) -> list[tuple[Any, ...]]:
    return [(name, kind, *shape) for name in names.split()]


# The core's header says what the fields mean.
GRANT: Final = np.dtype(
    [
        ("account", "<u8"),
        *_fields("<u8", "id used beyond", 2),
        *_fields("<i8", "amount starts_ns expires_ns window_start window_end offset"),
        *_fields("<u4", "feature next every terms"),
    ]
)
SIDE_ROW: Final = np.dtype(
    [
        *_fields("<i8", "overage_max past_ns past_amount"),
        *_fields("<u8", "past_used past_beyond", 2),
        *_fields("<i8", "left period_start left_low due_ns"),
        *_fields("<u4", "percent percent_high marks month"),
        *_fields("<i8", "changed_ns measured_ns"),
        *_fields("<u4", "usage is_stale"),
        ("turns_ns", "<i8"),
    ]
)
WHOLE_GRANT: Final = np.dtype([*GRANT.descr, *SIDE_ROW.descr])
SAVED_SIDE_ROW: Final = np.dtype(
    [("row", "<i8"), *SIDE_ROW.descr]
)  # checkpoints have the annexes that aren't 0
EARLIER_SIDE_ROW: Final = np.dtype(SAVED_SIDE_ROW.descr[:-5])  # of a ledger that recounts no feature
MONTH: Final = np.dtype(
    [
        ("account", "<u8"),
        *_fields("<i8", "start_ns end_ns"),
        *_fields("<u8", "included over", 2),
        *_fields("<i8", "prepaid bare_start bare_end"),
        *_fields("<u4", "feature next"),
    ]
)
IS_WITHHELD: Final = "unused"  # checkpoints store the names of fields, and those of format 12 have this one
USAGE: Final = np.dtype(
    [
        ("account", "<u8"),
        *_fields("<i8", "start_ns end_ns last_ns"),
        *_fields("<u8", "cost over", 2),
        *_fields("<u4", "feature source next"),
        (IS_WITHHELD, "<u4"),
    ]
)
PENDING_EVENT: Final = np.dtype(
    [
        ("offset", "<i8"),
        ("account", "<u8"),
        *_fields("<i8", "time value"),
        *_fields("<u4", "feature kind"),
        *_fields("<i8", "used included left start_ns end_ns"),
    ]
)

UNUSED: Final = -(
    2**62
)  # the offset in a row whose plan grant was withdrawn; the next plan grant takes the row
HARD: Final = "prepaid"  # the field of a month that has `hard` once its feature is recounted

_SIDE_ROW_FIELDS: Final = list(SIDE_ROW.names or ())
_OF_SIDE_ROW: Final = frozenset(_SIDE_ROW_FIELDS)
_ROWS_RESERVED: Final = 1 << 26
_LISTED_RESERVED: Final = 1 << 20
_LISTED_KEPT: Final = 1 << 16  # a list with more room gives its memory back once it is empty
_FIRST_ROOM: Final = 1_024
# rows for which `ready` has room in each list: more than one step of the core needs, but for long chains
_SLACK: Final = 64


def number_of(words: Any) -> int:
    """Return a field of 128 bits as a number."""
    return int128.from_words(*words.tolist())


class Grant:
    """The row of a grant and its annex, whose fields are read and written by name."""

    __slots__ = ("_grant", "_row", "_tables")

    def __init__(self, tables: Tables, row: int, grant: Row) -> None:
        self._tables, self._row, self._grant = tables, row, grant

    def __getitem__(self, name: str) -> Any:
        return (self._tables.side_row(self._row) if name in _OF_SIDE_ROW else self._grant)[name]

    def __setitem__(self, name: str, value: Any) -> None:
        if name in _OF_SIDE_ROW:
            self._tables.write_side_row(self._row, name, value)
        else:
            self._grant[name] = value


def _are_set(side_rows: Rows) -> npt.NDArray[np.bool_]:
    """Return by annex whether some field of it isn't 0."""
    return np.asarray(
        np.ascontiguousarray(side_rows).view(np.int64).reshape(-1, SIDE_ROW.itemsize // 8).any(axis=1)
    )


def with_fields(rows: Rows, kind: np.dtype[Any]) -> Rows:
    """Return rows with more fields, which are 0, or with fewer."""
    found, common = (
        np.zeros(len(rows), kind),
        [name for name in kind.names or () if name in (rows.dtype.names or ())],
    )
    found[common] = rows[common]
    return found


def _change_of(row: np.dtype[Any]) -> np.dtype[Any]:
    return np.dtype([("offset", "<i8"), ("row", "<i8"), ("before", row)])


class Tables:
    """The rows of one ledger.

    Args:
        salt: of the process's tables.

    Attributes:
        counters: `layouts.LedgerCounters`.
        tranches: of plan grants, as far as the core has asked for them.
    """

    def __init__(self, salt: int) -> None:
        self.counters: Ints = np.zeros(LedgerCounters.WORDS, np.int64)
        self.counters[[LedgerCounters.NEED, LedgerCounters.NEED_SOURCE]] = -1
        self.counters[LedgerCounters.DUE_NS] = TIME_END_NS
        self.tranches = Tranches()
        self._grants = Arena(GRANT, reserve_rows=_ROWS_RESERVED)
        self._side_rows = Arena(SIDE_ROW, reserve_rows=_ROWS_RESERVED + 1)
        self._side_row_index = Arena(np.uint32, reserve_rows=_ROWS_RESERVED)
        self._months = Arena(MONTH, reserve_rows=_ROWS_RESERVED)
        self._usages = Arena(USAGE, reserve_rows=_ROWS_RESERVED)
        self._index = Index()
        self._list_arenas = {  # by their counters
            LedgerCounters.CHANGES: Arena(_change_of(WHOLE_GRANT), reserve_rows=_LISTED_RESERVED),
            LedgerCounters.MONTH_CHANGES: Arena(_change_of(MONTH), reserve_rows=_LISTED_RESERVED),
            LedgerCounters.USAGE_CHANGES: Arena(_change_of(USAGE), reserve_rows=_LISTED_RESERVED),
            LedgerCounters.PENDING_EVENTS: Arena(PENDING_EVENT, reserve_rows=_LISTED_RESERVED),
        }
        self._lists = {counter: arena.array[:_FIRST_ROOM] for counter, arena in self._list_arenas.items()}
        self._hints: Ints = np.zeros(ChangeHints.WORDS, np.int64)
        self._others: dict[str, Any] = {"seed": salt}  # fields of the core's struct that other objects own
        self._native: Structure | None = None

    @property
    def grants(self) -> Rows:
        """The grants."""
        return self._grants.array[: self.counters[LedgerCounters.GRANTS]]

    def side_row(self, row: int) -> Row:
        """Return the annex of a grant, to be read: grants without one of their own share an empty one."""
        return self._side_rows.array[self._side_row_index.array.item(row)]

    def side_row_field(self, name: str) -> Rows:
        """Return a copy of one field of the annexes, by grant."""
        found: Rows = self._side_rows.array[name][self._side_row_index.array[: len(self.grants)]]
        return found

    def side_rows_of(self, rows: npt.NDArray[Any]) -> Rows:
        """Return a copy of the annexes of some grants."""
        found: Rows = self._side_rows.array.take(self._side_row_index.array[rows])
        return found

    def write_side_row(self, row: int, name: str, value: Any) -> None:
        """Write a field of a grant's annex."""
        if not self._side_row_index.array.item(row):
            if value in {0, (0, 0)}:
                return
            core.allocate_side_row(self.native, row)
        self.side_row(row)[name] = value

    def grant(self, row: int) -> Grant:
        """Return a grant with its annex."""
        return Grant(self, row, self._grants.array[row])

    @property
    def months(self) -> Rows:
        """The months."""
        return self._months.array[: self.counters[LedgerCounters.MONTHS]]

    @property
    def usages(self) -> Rows:
        """The usage rows."""
        return self._usages.array[: self.counters[LedgerCounters.USAGES]]

    @property
    def pending_events(self) -> Rows:
        """The postings, but for most of those whose events are committed."""
        return self._used(LedgerCounters.PENDING_EVENTS)

    @property
    def change_bytes(self) -> int:
        """The memory of the postings, and of the rows that are saved for a rollback."""
        return sum(self._used(counter).nbytes for counter in self._lists)

    @property
    def grant_bytes(self) -> int:
        """About the memory of the grants, their annexes, their index and their tranches."""
        rows = len(self.grants) * (GRANT.itemsize + self._side_row_index.row_bytes)
        rows += self.counters.item(LedgerCounters.SIDE_ROWS) * SIDE_ROW.itemsize
        return rows + self._index.memory_bytes + 250 * len(self.tranches.rows)

    def _used(self, counter: int) -> Rows:
        return self._lists[counter][: self.counters[counter]]

    def usage_chain(self, first: int) -> Iterator[int]:
        """Yield the usage rows of the chain that a grant begins."""
        row, following = int(self.side_row(first)["usage"]) - 1, self.usages["next"]
        while row >= 0:
            yield row
            row = int(following[row]) - 1

    def month_chain(self, first: int) -> Iterator[int]:
        """Yield the months of the chain that a grant begins."""
        row, following = int(self.side_row(first)["month"]) - 1, self.months["next"]
        while row >= 0:
            yield row
            row = int(following[row]) - 1

    def chain(self, account: int, place: int) -> Iterator[int]:
        """Yield the rows of an account's grants of a feature; the first one has the book."""
        row = core.first_grant(self.native, account, place)
        while row >= 0:
            yield row
            row = int(self._grants.array[row]["next"]) - 1

    # ------------------------------------------------------------ for the core

    def use(self, **others: Any) -> None:
        """Have the core go by other features, draws or billing days; the names are those of its struct."""
        self._others |= others
        self._native = None

    @property
    def native(self) -> Structure:
        """The ledger for the core, which may lack room."""
        if self._native is None:
            changes, month_changes, usage_changes, pending_events = self._lists.values()
            arrays = {
                "grants": self._grants.array,
                "months": self._months.array,
                "usages": self._usages.array,
            }
            arrays |= {"changes": changes, "month_changes": month_changes, "usage_changes": usage_changes}
            arrays |= {"pending_events": pending_events}
            self._native = core.structures["ledger"](
                **arrays,
                **{f"{name}_capacity": len(rows) for name, rows in arrays.items()},
                index=(self._index.table, self._index.shards),
                side_rows=self._side_rows.array,
                side_row_index=self._side_row_index.array,
                counters=self.counters,
                hints=self._hints,
                **self._others,
            )
        return self._native

    def ready(self) -> Structure:
        """Return the ledger for the core, with room for a few rows of each kind."""
        self._make_room()
        return self.native

    def enlarge(self) -> None:
        """Make the room for which the core has stopped."""
        if not self._make_room():
            self._double(LedgerCounters.CHANGES)  # for a long chain

    def _make_room(self) -> bool:
        """Return whether there was too little room."""
        counts, was_short = self.counters.tolist(), self._index.is_full
        if self._index.make_room():
            self._native = None
        for counter, rows in self._lists.items():
            if counts[counter] + _SLACK > len(rows):
                self._double(counter)
                was_short = True
        for counter, arena in (
            (LedgerCounters.GRANTS, self._grants),
            (LedgerCounters.MONTHS, self._months),
            (LedgerCounters.USAGES, self._usages),
        ):
            if counts[counter] >= len(arena.array):
                arena.ensure(counts[counter] + 1)
                self._native, was_short = None, True
        self._grow_side_rows()
        return was_short

    def _grow_side_rows(self) -> None:
        room = len(self._grants.array)
        for arena, rows in ((self._side_rows, room + 1), (self._side_row_index, room)):
            if len(arena.array) < rows:
                arena.ensure(rows)
                self._native = None

    def _double(self, counter: int) -> None:
        self._lengthen(counter, 2 * len(self._lists[counter]))

    def _lengthen(self, counter: int, room: int) -> None:
        arena = self._list_arenas[counter]
        arena.ensure(room)
        self._lists[counter], self._native = arena.array[:room], None

    def save_grant(self, offset: int, row: int) -> Grant:
        """Return a grant that the record at an offset is about to change."""
        core.save_grant(self.ready(), offset, row)
        if self.tranches.rows:
            self.tranches.forget(self._grants.array["account"].item(row))
        return self.grant(row)

    def save_month(self, offset: int, row: int) -> Row:
        """Return a month that the record at an offset is about to change."""
        core.save_month(self.ready(), offset, row)
        return self._months.array[row]

    def save_usage(self, offset: int, row: int) -> Row:
        """Return a usage row that the record at an offset is about to change."""
        core.save_usage(self.ready(), offset, row)
        return self._usages.array[row]

    def add_pending_event(self, fields: tuple[int, ...]) -> None:
        """Add a posting, given the fields of PENDING_EVENT."""
        self._make_room()
        self._lists[LedgerCounters.PENDING_EVENTS][self.counters[LedgerCounters.PENDING_EVENTS]] = fields
        self.counters[LedgerCounters.PENDING_EVENTS] += 1

    def drop(self, offset: int, *, months: Iterable[int], usages: Iterable[int]) -> None:
        """Remove some months and usage rows.

        The last rows of the tables take their places, so the tables shrink.
        """
        for row in sorted(months, reverse=True):
            core.drop_month(self.ready(), offset, row)
        for row in sorted(usages, reverse=True):
            core.drop_usage(self.ready(), offset, row)

    def made_stale(self, offset: int) -> Rows:
        """Return the first grants of the chains whose recounts the records from an offset on have made due.

        These records aren't committed.
        """
        rows = self._used(LedgerCounters.CHANGES)[self._below(LedgerCounters.CHANGES, offset) :]["row"]
        rows = rows[rows >= 0]
        found: Rows = self.grants[sorted_distinct(rows[self.side_rows_of(rows)["is_stale"] != 0])]
        return found

    def make_stale(self, offset: int, firsts: Ints) -> None:
        """Make the recounts of the chains due that some grants begin."""
        done = 0
        while done < len(firsts):
            done = core.make_stale(self.ready(), firsts, done, len(firsts), offset)

    # ------------------------------------------------------------ committed records, and lost leaderships

    def commit(self, end_offset: int) -> None:
        """Forget, now or later, how rows were before the records below an offset, which are committed."""
        for counter in (LedgerCounters.CHANGES, LedgerCounters.MONTH_CHANGES, LedgerCounters.USAGE_CHANGES):
            if self.counters.item(counter):
                self.drop_settled(counter, self._below(counter, end_offset))

    def _below(self, counter: int, offset: int) -> int:
        """Return how many entries of a list are of records below an offset."""
        offsets = self._used(counter)["offset"]
        return bisect_left(offsets, offset)  # numpy's search would copy the column first

    def drop_settled(self, counter: int, count: int) -> bool:
        """Drop the first entries of the list that a counter belongs to, or return False.

        Entries of committed records do no harm, so they stay until they outnumber those that have to be
        moved.
        """
        rest = self._used(counter)[count:]
        if len(rest) > count:
            return False
        if len(rest):
            self._lists[counter][: len(rest)] = rest
        elif len(self._lists[counter]) > _LISTED_KEPT:
            self._list_arenas[counter] = Arena(rest.dtype, reserve_rows=_LISTED_RESERVED)
            self._lengthen(counter, _FIRST_ROOM)
        self.counters[counter] = len(rest)
        return True

    def roll_back(self, applied: int) -> None:
        """Take back what records from an offset on have changed."""
        core.roll_back_grants(self.native, applied)
        self.tranches.forget_all()
        self.counters[LedgerCounters.MONTHS] = core.earlier_months(self.native, applied, self._months.array)
        self.counters[LedgerCounters.USAGES] = core.earlier_usages(self.native, applied, self._usages.array)
        self.counters[LedgerCounters.HAS_STALE] = 1
        for counter in (
            LedgerCounters.MONTH_CHANGES,
            LedgerCounters.USAGE_CHANGES,
            LedgerCounters.PENDING_EVENTS,
        ):
            self.counters[counter] = self._below(counter, applied)

    # ------------------------------------------------------------ checkpoints

    def earlier_grants(self, applied: int) -> Rows:
        """Return a copy of the grants as of the folded offset."""
        copy = self.grants.copy()
        return copy[: core.earlier_grants(self.native, applied, copy)]

    def earlier_side_rows(self, applied: int) -> Rows:
        """Return the annexes that aren't 0 as of the folded offset, as SAVED_SIDE_ROW."""
        changes = self._used(LedgerCounters.CHANGES)[self._below(LedgerCounters.CHANGES, applied) :]
        are_set = _are_set(self._side_rows.array[: self.counters[LedgerCounters.SIDE_ROWS] + 1])
        if not len(changes) and not are_set.any():
            return np.zeros(0, SAVED_SIDE_ROW)
        count = int((~changes["row"][changes["row"] < 0]).min(initial=len(self.grants)))
        changes = changes[(changes["row"] >= 0) & (changes["row"] < count)]
        changed, firsts = np.unique(changes["row"], return_index=True)
        are_wanted = are_set[self._side_row_index.array[:count]]
        are_wanted[changed] = True
        rows = np.flatnonzero(are_wanted)
        side_rows = self.side_rows_of(rows)
        side_rows[rows.searchsorted(changed)] = changes["before"][_SIDE_ROW_FIELDS][firsts]
        found = np.zeros(len(rows), SAVED_SIDE_ROW)
        found["row"], found[_SIDE_ROW_FIELDS] = rows, side_rows
        return found.compress(_are_set(side_rows))

    def earlier_months(self, applied: int) -> Rows:
        """Return a copy of the months as of the folded offset."""
        copy = self._with_dropped(self.months, LedgerCounters.MONTH_CHANGES)
        return copy[: core.earlier_months(self.native, applied, copy)]

    def earlier_usages(self, applied: int) -> Rows:
        """Return a copy of the usage rows as of the folded offset."""
        copy = self._with_dropped(self.usages, LedgerCounters.USAGE_CHANGES)
        return copy[: core.earlier_usages(self.native, applied, copy)]

    def _with_dropped(self, rows: Rows, changes: int) -> Rows:
        """Return a copy of a table, with room for the rows that its changes have dropped."""
        copy = np.zeros(len(rows) + self.counters.item(changes), rows.dtype)
        copy[: len(rows)] = rows
        return copy

    def fill(
        self,
        grants: Rows,
        side_rows: Rows,
        months: Rows,
        usages: Rows,
        pending_events: Rows,
        feature_count: int,
    ) -> None:
        """Take the rows of a checkpoint. Raises ValueError where they don't fit together."""
        if side_rows.dtype == EARLIER_SIDE_ROW:
            side_rows = with_fields(side_rows, SAVED_SIDE_ROW)
        if [rows.dtype for rows in (grants, side_rows, months, usages, pending_events)] != [
            GRANT,
            SAVED_SIDE_ROW,
            MONTH,
            USAGE,
            PENDING_EVENT,
        ]:
            raise ValueError("the rows have other fields")
        if any((rows["feature"] >= feature_count).any() for rows in (grants, months, usages, pending_events)):
            raise ValueError("the grants are not those of these features")
        if (side_rows["month"] > len(months)).any() or (months["next"] > len(months)).any():
            raise ValueError("a row refers to a missing month")
        if (side_rows["usage"] > len(usages)).any() or (usages["next"] > len(usages)).any():
            raise ValueError("a row refers to missing usage")
        if ((side_rows["row"] < 0) | (side_rows["row"] >= len(grants))).any():
            raise ValueError("an annex belongs to no grant")
        self._grants.fill(grants)
        self._grow_side_rows()
        self._months.fill(months)
        self._usages.fill(usages)
        self._lengthen(LedgerCounters.PENDING_EVENTS, len(pending_events) + _FIRST_ROOM)
        self._lists[LedgerCounters.PENDING_EVENTS][: len(pending_events)] = pending_events
        counted = [
            LedgerCounters.GRANTS,
            LedgerCounters.MONTHS,
            LedgerCounters.USAGES,
            LedgerCounters.PENDING_EVENTS,
        ]
        self.counters[counted] = len(grants), len(months), len(usages), len(pending_events)
        self.counters[LedgerCounters.HAS_STALE] = 1
        self._native, row = None, 0
        while row < len(grants):
            row = core.index_grants(self.ready(), row)
        for row in side_rows["row"][self._side_row_index.array[side_rows["row"]] == 0].tolist():
            core.allocate_side_row(self.native, row)
        self._side_rows.array[self._side_row_index.array[side_rows["row"]]] = side_rows[_SIDE_ROW_FIELDS]
