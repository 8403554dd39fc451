"""The ledger's rows that the core updates: grants, months, usage rows and pending events.

The rows of one account and feature form a **chain**: linked lists that start at the row of the account's
first grant. That row also has the state of the whole chain, such as the alert state.

Before an uncommitted record changes a grant, month or usage row, the previous row is saved in an undo log. A
store that stops leading can then roll the change back, and checkpoints and digests can reflect the folded
offset.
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
from tallymark_protocol.definitions.features import EVERY_DEFAULT
from tallymark_protocol.periods.zones import TIME_END_NS
from tallymark_store.distinct_values import sorted_distinct
from tallymark_store.fold.tables.growing_arrays import Arena
from tallymark_store.fold.tables.hash_index import Index
from tallymark_store.ledger.storage.arrays import Ints
from tallymark_store.ledger.storage.tranches import Tranches

Rows = npt.NDArray[Any]
Row = Any  # one element of `Rows`, whose fields are read and written by name


def _dtype_fields(kind: str, names: str, *shape: int) -> list[tuple[Any, ...]]:
    return [(name, kind, *shape) for name in names.split()]


# The fields are documented at the core's structs: `tm_grant`, `tm_month`, `tm_usage` and so on.
GRANT: Final = np.dtype(
    [
        ("account", "<u8"),
        *_dtype_fields("<u8", "id used beyond", 2),
        *_dtype_fields("<i8", "amount starts_ns expires_ns window_start window_end offset"),
        *_dtype_fields("<u4", "feature next"),
        ("every", "<u2"),
        ("priority", "<i2"),
        ("terms", "<u4"),
    ]
)
# The same bytes in a checkpoint, where the priority is the upper half of `every`, so that stores of rules
# version 14 read the snapshots of a log without priorities.
SAVED_GRANT: Final = np.dtype([*GRANT.descr[:-3], *_dtype_fields("<u4", "every terms")])
SIDE_ROW: Final = np.dtype(
    [
        *_dtype_fields("<i8", "overage_max past_ns past_amount"),
        *_dtype_fields("<u8", "past_used past_beyond", 2),
        *_dtype_fields("<i8", "left period_start left_low due_ns"),
        *_dtype_fields("<u4", "percent percent_high marks month"),
        *_dtype_fields("<i8", "changed_ns measured_ns"),
        *_dtype_fields("<u4", "usage is_stale"),
        ("turns_ns", "<i8"),
    ]
)
WHOLE_GRANT: Final = np.dtype([*GRANT.descr, *SIDE_ROW.descr])
SAVED_WHOLE_GRANT: Final = np.dtype([*SAVED_GRANT.descr, *SIDE_ROW.descr])
# A side row in a checkpoint, which omits the side rows that are all zeros.
SAVED_SIDE_ROW: Final = np.dtype([("row", "<i8"), *SIDE_ROW.descr])
# `SAVED_SIDE_ROW` without the fields for recounts, as releases before rules version 12 saved it.
LEGACY_SIDE_ROW: Final = np.dtype(SAVED_SIDE_ROW.descr[:-5])
MONTH: Final = np.dtype(
    [
        ("account", "<u8"),
        *_dtype_fields("<i8", "start_ns end_ns"),
        *_dtype_fields("<u8", "included over", 2),
        *_dtype_fields("<i8", "prepaid bare_start bare_end"),
        *_dtype_fields("<u4", "feature next"),
    ]
)
# The field that flags withheld overage. It keeps the name under which checkpoints of format 12 saved it.
IS_WITHHELD: Final = "unused"
USAGE: Final = np.dtype(
    [
        ("account", "<u8"),
        *_dtype_fields("<i8", "start_ns end_ns last_ns"),
        *_dtype_fields("<u8", "cost over", 2),
        *_dtype_fields("<u4", "feature source next"),
        (IS_WITHHELD, "<u4"),
    ]
)
PENDING_EVENT: Final = np.dtype(
    [
        ("offset", "<i8"),
        ("account", "<u8"),
        *_dtype_fields("<i8", "time value"),
        *_dtype_fields("<u4", "feature kind"),
        *_dtype_fields("<i8", "used included left start_ns end_ns"),
    ]
)

DEFAULT_OFFSET: Final = -1  # stands for the default allowance where grants are identified by offset
# The "offset" of a row whose plan grant was withdrawn. The chain's next plan grant reuses the row.
UNUSED_OFFSET: Final = -(2**62)
# The field of a month row that holds the overage under a hard limit. If the feature isn't recounted, the
# field holds the usage that one-time grants covered.
HARD_OVERAGE: Final = "prepaid"
# The fields of a month row that hold `tm_month_debt`.
DEBT_INCURRED_INVERTED: Final = "bare_start"
_DEBT_PAID: Final = "bare_end"

_SIDE_ROW_FIELDS: Final = list(SIDE_ROW.names or ())
_OF_SIDE_ROW: Final = frozenset(_SIDE_ROW_FIELDS)
_ROWS_RESERVED: Final = 1 << 26
_LIST_ROWS_RESERVED: Final = 1 << 20
# An empty undo log or queue frees its memory if its capacity exceeds this.
_IDLE_CAPACITY_MAX: Final = 1 << 16
_FIRST_CAPACITY: Final = 1_024
_COPIED_ROWS: Final = 4_096
# The free rows that `with_capacity` guarantees in each undo log and in the queue of pending events. That is
# enough for one step of the core, except on a long chain.
_SPARE_ROWS: Final = 64


def read_int128(words: Any) -> int:
    """Return the value of a 128-bit field, which numpy holds as two words."""
    return int128.from_words(*words.tolist())


def read_month(month: Row) -> tuple[int, int, int, int, int, int, int]:
    """Return a row of the table of months as the fields of a `Month`."""
    _, start_ns, end_ns, included, over, hard, incurred_inverted, paid, *_ = month.item()
    incurred, paid = (~incurred_inverted, paid) if incurred_inverted < 0 else (0, 0)
    return start_ns, end_ns, read_int128(included), read_int128(over), hard, incurred, paid


def write_month_debt(month: Row, *, incurred: int, paid: int) -> None:
    """Set the core's `tm_month_debt` in a row of the table of months."""
    if incurred or paid or month[DEBT_INCURRED_INVERTED] < 0:
        month[DEBT_INCURRED_INVERTED], month[_DEBT_PAID] = ~incurred, paid


def grant_offset(grant: Row) -> int:
    """Return the number by which records and notes refer to a grant: its "offset", or DEFAULT_OFFSET."""
    return DEFAULT_OFFSET if grant["every"] == EVERY_DEFAULT else int(grant["offset"])


class GrantView:
    """A view of a grant's row and its side row, whose fields are read and written by name."""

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


def _nonzero_row_mask(side_rows: Rows) -> npt.NDArray[np.bool_]:
    """Return for each side row whether any of its fields is nonzero."""
    return np.asarray(
        np.ascontiguousarray(side_rows).view(np.int64).reshape(-1, SIDE_ROW.itemsize // 8).any(axis=1)
    )


def convert_dtype(rows: Rows, kind: np.dtype[Any]) -> Rows:
    """Convert rows to a dtype with more fields, which become 0, or with fewer fields."""
    found = np.zeros(len(rows), kind)
    common = [name for name in kind.names or () if name in (rows.dtype.names or ())]
    found[common] = rows[common]
    return found


def _undo_entry_dtype(row: np.dtype[Any]) -> np.dtype[Any]:
    return np.dtype([("offset", "<i8"), ("row", "<i8"), ("before", row)])


class Tables:
    """The rows of one ledger.

    Args:
        salt: the process's seed for hash tables.

    Attributes:
        counters: row counts and requests that Python shares with the core, indexed by `LedgerCounters`.
        tranches: the tranches of those plan grants for which the core has asked.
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
        # The undo logs and the queue of pending events, keyed by the counter that holds their length.
        self._list_arenas = {
            LedgerCounters.CHANGES: Arena(_undo_entry_dtype(WHOLE_GRANT), reserve_rows=_LIST_ROWS_RESERVED),
            LedgerCounters.MONTH_CHANGES: Arena(_undo_entry_dtype(MONTH), reserve_rows=_LIST_ROWS_RESERVED),
            LedgerCounters.USAGE_CHANGES: Arena(_undo_entry_dtype(USAGE), reserve_rows=_LIST_ROWS_RESERVED),
            LedgerCounters.PENDING_EVENTS: Arena(PENDING_EVENT, reserve_rows=_LIST_ROWS_RESERVED),
        }
        self._lists = {counter: arena.array[:_FIRST_CAPACITY] for counter, arena in self._list_arenas.items()}
        self._hints: Ints = np.zeros(ChangeHints.WORDS, np.int64)
        # The fields of `tm_ledger` that other objects own.
        self._extra_fields: dict[str, Any] = {"seed": salt}
        self._native: Structure | None = None

    @property
    def grants(self) -> Rows:
        """The rows of all grants."""
        return self._grants.array[: self.counters[LedgerCounters.GRANTS]]

    def side_row(self, row: int) -> Row:
        """Return a grant's side row, for reading only: all grants without a side row share one empty row."""
        return self._side_rows.array[self._side_row_index.array.item(row)]

    def side_row_field(self, name: str) -> Rows:
        """Return a copy of one field of the side rows, with one element for each grant."""
        found: Rows = self._side_rows.array[name][self._side_row_index.array[: len(self.grants)]]
        return found

    def side_rows_of(self, rows: npt.NDArray[Any]) -> Rows:
        """Return a copy of the side rows of some grants."""
        found: Rows = self._side_rows.array.take(self._side_row_index.array[rows])
        return found

    def write_side_row(self, row: int, name: str, value: Any) -> None:
        """Write a field of a grant's side row, which is allocated when it first gets a nonzero value."""
        if not self._side_row_index.array.item(row):
            if value in {0, (0, 0)}:
                return
            core.allocate_side_row(self.native, row)
        self.side_row(row)[name] = value

    def grant(self, row: int) -> GrantView:
        """Return a view of a grant's row and its side row."""
        return GrantView(self, row, self._grants.array[row])

    @property
    def months(self) -> Rows:
        """The rows of the accounts' monthly usage."""
        return self._months.array[: self.counters[LedgerCounters.MONTHS]]

    @property
    def usages(self) -> Rows:
        """The usage rows."""
        return self._usages.array[: self.counters[LedgerCounters.USAGES]]

    @property
    def pending_events(self) -> Rows:
        """The pending events. Some at the front may be written and committed already."""
        return self._list_entries(LedgerCounters.PENDING_EVENTS)

    @property
    def change_bytes(self) -> int:
        """The memory use of the undo logs and the pending events."""
        return sum(self._list_entries(counter).nbytes for counter in self._lists)

    @property
    def grant_bytes(self) -> int:
        """The approximate memory use of the grants, with their side rows, index and tranches."""
        rows = len(self.grants) * (GRANT.itemsize + self._side_row_index.row_bytes)
        rows += self.counters.item(LedgerCounters.SIDE_ROWS) * SIDE_ROW.itemsize
        return rows + self._index.memory_bytes + 250 * len(self.tranches.rows)

    def _list_entries(self, counter: int) -> Rows:
        return self._lists[counter][: self.counters[counter]]

    def usage_row_numbers(self, first: int) -> Iterator[int]:
        """Yield the row numbers of a chain's usage rows. `first` is the row of the chain's first grant."""
        row, following = int(self.side_row(first)["usage"]) - 1, self.usages["next"]
        while row >= 0:
            yield row
            row = int(following[row]) - 1

    def month_row_numbers(self, first: int) -> Iterator[int]:
        """Yield the row numbers of a chain's months. `first` is the row of the chain's first grant."""
        row, following = int(self.side_row(first)["month"]) - 1, self.months["next"]
        while row >= 0:
            yield row
            row = int(following[row]) - 1

    def chain(self, account: int, feature_index: int) -> Iterator[int]:
        """Yield the row numbers of an account's grants of a feature. The first row has the alert state."""
        row = core.first_grant(self.native, account, feature_index)
        while row >= 0:
            yield row
            row = int(self._grants.array[row]["next"]) - 1

    # ------------------------------------------------------------ for the core

    def set_fields(self, **others: Any) -> None:
        """Set fields of the core's `tm_ledger` that other objects own, such as the features or the rates."""
        self._extra_fields |= others
        self._native = None

    @property
    def native(self) -> Structure:
        """The core's `tm_ledger`. Use `with_capacity` for a call that adds rows."""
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
                **self._extra_fields,
            )
        return self._native

    def with_capacity(self) -> Structure:
        """Return the core's `tm_ledger`, with capacity for a few more rows in each table."""
        self._ensure_capacity()
        return self.native

    def grow(self) -> None:
        """Add capacity after the core has returned early because a table was full."""
        if not self._ensure_capacity():
            # A long chain can need more than `_SPARE_ROWS` undo entries.
            self._double_list(LedgerCounters.CHANGES)

    def _ensure_capacity(self) -> bool:
        """Grow each table that is nearly full. Return whether any table was."""
        counts, was_short = self.counters.tolist(), self._index.is_full
        if self._index.make_room():
            self._native = None
        for counter, rows in self._lists.items():
            if counts[counter] + _SPARE_ROWS > len(rows):
                self._double_list(counter)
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
        capacity = len(self._grants.array)
        for arena, rows in ((self._side_rows, capacity + 1), (self._side_row_index, capacity)):
            if len(arena.array) < rows:
                arena.ensure(rows)
                self._native = None

    def _double_list(self, counter: int) -> None:
        self._resize_list(counter, 2 * len(self._lists[counter]))

    def _resize_list(self, counter: int, capacity: int) -> None:
        arena = self._list_arenas[counter]
        arena.ensure(capacity)
        self._lists[counter], self._native = arena.array[:capacity], None

    def save_grant(self, offset: int, row: int) -> GrantView:
        """Save a grant in the undo log, and return it for the record at `offset` to change."""
        core.save_grant(self.with_capacity(), offset, row)
        if self.tranches.rows:
            self.tranches.forget(self._grants.array["account"].item(row))
        return self.grant(row)

    def save_month(self, offset: int, row: int) -> Row:
        """Save a month in the undo log, and return it for the record at `offset` to change."""
        core.save_month(self.with_capacity(), offset, row)
        return self._months.array[row]

    def save_usage(self, offset: int, row: int) -> Row:
        """Save a usage row in the undo log, and return it for the record at `offset` to change."""
        core.save_usage_row(self.with_capacity(), offset, row)
        return self._usages.array[row]

    def add_pending_event(self, fields: tuple[int, ...]) -> None:
        """Queue a pending event, given the fields of PENDING_EVENT in their order."""
        self._ensure_capacity()
        self._lists[LedgerCounters.PENDING_EVENTS][self.counters[LedgerCounters.PENDING_EVENTS]] = fields
        self.counters[LedgerCounters.PENDING_EVENTS] += 1

    def drop(self, offset: int, *, months: Iterable[int], usages: Iterable[int]) -> None:
        """Remove some months and usage rows. The last rows of each table move into the gaps."""
        for row in sorted(months, reverse=True):
            core.drop_month(self.with_capacity(), offset, row)
        for row in sorted(usages, reverse=True):
            core.drop_usage_row(self.with_capacity(), offset, row)

    def stale_chains_since(self, offset: int) -> Rows:
        """Return the first grant of each stale chain changed by the uncommitted records from `offset` on."""
        rows = self._list_entries(LedgerCounters.CHANGES)[
            self._count_before_offset(LedgerCounters.CHANGES, offset) :
        ]["row"]
        rows = rows[rows >= 0]
        is_stale = self.side_rows_of(rows)["is_stale"] != 0
        found: Rows = self.grants[sorted_distinct(rows[is_stale])]
        return found

    def add_usage_rows(self, offset: int, firsts: list[int]) -> Ints:
        """Add a free usage row to the chain of each first grant, and return the rows' numbers."""
        self._usages.ensure(len(self.usages) + len(firsts))  # only the undo logs have `_SPARE_ROWS`
        self._native, added = None, list[int]()
        for done in range(0, len(firsts), _SPARE_ROWS // 2):
            native, batch = self.with_capacity(), firsts[done : done + _SPARE_ROWS // 2]
            added += (core.add_usage_row(native, offset, first) for first in batch)
        return np.array(added, np.int64)

    def make_stale(self, offset: int, firsts: Ints) -> None:
        """Flag some chains as needing a recount. `firsts` has the row of each chain's first grant."""
        done = 0
        while done < len(firsts):
            done = core.flag_chains_stale(self.with_capacity(), firsts, done, len(firsts), offset)

    # ------------------------------------------------------------ commit and rollback

    def commit(self, end_offset: int) -> None:
        """Trim the undo logs below `end_offset`, if that is worth the copying."""
        for counter in (LedgerCounters.CHANGES, LedgerCounters.MONTH_CHANGES, LedgerCounters.USAGE_CHANGES):
            if self.counters.item(counter):
                self.drop_oldest_entries(counter, self._count_before_offset(counter, end_offset))

    def _count_before_offset(self, counter: int, offset: int) -> int:
        """Return how many entries of an undo log, or of the pending events, lie below `offset`."""
        offsets = self._list_entries(counter)["offset"]
        return bisect_left(offsets, offset)  # numpy's search would copy the column first

    def drop_oldest_entries(self, counter: int, count: int) -> bool:
        """Try to drop the first `count` entries of an undo log or of the pending events. True if dropped.

        Entries of committed records do no harm, so they stay until they are at least as many as the entries
        that have to be moved.
        """
        rest = self._list_entries(counter)[count:]
        if len(rest) > count:
            return False
        if len(rest):
            self._lists[counter][: len(rest)] = rest
        elif len(self._lists[counter]) > _IDLE_CAPACITY_MAX:
            self._list_arenas[counter] = Arena(rest.dtype, reserve_rows=_LIST_ROWS_RESERVED)
            self._resize_list(counter, _FIRST_CAPACITY)
        self.counters[counter] = len(rest)
        return True

    def roll_back(self, folded_offset: int) -> None:
        """Undo the changes of the records from an offset on."""
        core.roll_back_grants(self.native, folded_offset)
        self.tranches.forget_all()
        self.counters[LedgerCounters.MONTHS] = core.roll_back_months(
            self.native, folded_offset, self._months.array
        )
        self.counters[LedgerCounters.USAGES] = core.roll_back_usage_rows(
            self.native, folded_offset, self._usages.array
        )
        self.counters[LedgerCounters.HAS_STALE] = 1
        for counter in (
            LedgerCounters.MONTH_CHANGES,
            LedgerCounters.USAGE_CHANGES,
            LedgerCounters.PENDING_EVENTS,
        ):
            self.counters[counter] = self._count_before_offset(counter, folded_offset)

    # ------------------------------------------------------------ checkpoints

    def folded_grants(self, folded_offset: int) -> Rows:
        """Return a copy of the grants as of the folded offset, as SAVED_GRANT."""
        copy = self.grants.copy()
        return copy[: core.roll_back_grant_copy(self.native, folded_offset, copy)].view(SAVED_GRANT)

    def folded_side_rows(self, folded_offset: int) -> Rows:
        """Return the nonzero side rows as of the folded offset, as SAVED_SIDE_ROW."""
        changes = self._list_entries(LedgerCounters.CHANGES)[
            self._count_before_offset(LedgerCounters.CHANGES, folded_offset) :
        ]
        are_set = _nonzero_row_mask(self._side_rows.array[: self.counters[LedgerCounters.SIDE_ROWS] + 1])
        if not len(changes) and not are_set.any():
            return np.zeros(0, SAVED_SIDE_ROW)
        count = int((~changes["row"][changes["row"] < 0]).min(initial=len(self.grants)))
        changes = changes[(changes["row"] >= 0) & (changes["row"] < count)]
        changed, firsts = np.unique(changes["row"], return_index=True)
        former = convert_dtype(changes["before"][firsts], SIDE_ROW)
        are_wanted = are_set[self._side_row_index.array[:count]]
        are_wanted[changed] = was_set = _nonzero_row_mask(former)
        rows = np.flatnonzero(are_wanted)
        found = np.zeros(len(rows), SAVED_SIDE_ROW)
        found["row"], side_rows = rows, found[_SIDE_ROW_FIELDS]
        for first in range(0, len(rows), _COPIED_ROWS):  # so that no second copy of all rows takes memory
            side_rows[first : first + _COPIED_ROWS] = self.side_rows_of(rows[first : first + _COPIED_ROWS])
        side_rows[rows.searchsorted(changed[was_set])] = former[was_set]
        return found

    def folded_months(self, folded_offset: int) -> Rows:
        """Return a copy of the months as of the folded offset."""
        copy = self._copy_with_spare_rows(self.months, LedgerCounters.MONTH_CHANGES)
        return copy[: core.roll_back_months(self.native, folded_offset, copy)]

    def folded_usages(self, folded_offset: int) -> Rows:
        """Return a copy of the usage rows as of the folded offset."""
        copy = self._copy_with_spare_rows(self.usages, LedgerCounters.USAGE_CHANGES)
        return copy[: core.roll_back_usage_rows(self.native, folded_offset, copy)]

    def _copy_with_spare_rows(self, rows: Rows, changes: int) -> Rows:
        """Return a copy of a table, with spare capacity for dropped rows that a rollback would restore."""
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
        """Load the rows of a checkpoint. Raises ValueError if they are inconsistent."""
        if side_rows.dtype == LEGACY_SIDE_ROW:
            side_rows = convert_dtype(side_rows, SAVED_SIDE_ROW)
        if [rows.dtype for rows in (grants, side_rows, months, usages, pending_events)] != [
            SAVED_GRANT,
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
            raise ValueError("a side row belongs to no grant")
        self._grants.fill(grants.view(GRANT))
        self._grow_side_rows()
        self._months.fill(months)
        self._usages.fill(usages)
        self._resize_list(LedgerCounters.PENDING_EVENTS, len(pending_events) + _FIRST_CAPACITY)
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
            row = core.index_grants(self.with_capacity(), row)
        rows = side_rows["row"]
        is_new = self._side_row_index.array[rows] == 0
        for row in rows[is_new].tolist():
            core.allocate_side_row(self.native, row)
        positions = self._side_row_index.array[rows]
        self._side_rows.array[positions] = side_rows[_SIDE_ROW_FIELDS]
