"""The billing days and time zones of a partition's accounts: a row for each time that an account got some.

Rows are only added, each with the offset of its record. So the rows of uncommitted records are the last ones.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any, Final

import msgspec
import numpy as np

from tallymark_core.library import Structure, core
from tallymark_protocol.account_months import NO_BILLINGS, AccountMonths, Billing
from tallymark_protocol.errors import RemoteProtocolError
from tallymark_protocol.period_names import CYCLE_DAY_MAX
from tallymark_protocol.zones import TIME_END_NS, ZoneTable
from tallymark_store.fold.growing_arrays import Arena
from tallymark_store.fold.hash_index import Index
from tallymark_store.partition.ledger.tables import Rows
from tallymark_store.partition.ledger_changes import SetBilling

BILLING: Final = np.dtype(
    [("account", "<u8"), ("offset", "<i8"), ("from_ns", "<i8"), ("zone", "<u4"), ("day", "<u4")]
)
_ROWS_RESERVED: Final = 1 << 26


class Billings:
    """The billings of one copy of a partition.

    Attributes:
        count: of rows.
        native: the core's `tm_billings`; None while there is no row. Read it anew after every change.
    """

    def __init__(self, salt: int) -> None:
        self.count = 0
        self.native: Structure | None = None
        self._salt = salt
        self._zones: list[
            tuple[int, ZoneTable]
        ] = []  # each with the offset of the record that has brought it
        self._found = np.empty(8, np.int64)  # what the core writes about one account
        # From the first row on:
        self._rows: Arena
        self._index: Index

    @property
    def rows(self) -> Rows:
        """All rows, in the order of their records."""
        return self._rows.array[: self.count] if self.count else np.zeros(0, BILLING)

    @property
    def memory_bytes(self) -> int:
        """The bytes of memory that the rows and their index take."""
        return self.rows.nbytes + self._index.memory_bytes if self.count else 0

    def rows_of(self, account: int) -> list[int]:
        """Return the numbers of an account's rows, ascending."""
        if self.native is None:
            return []
        while (count := core.find_billings(self.native, account, self._found, len(self._found))) > len(
            self._found
        ):
            self._found = np.empty(count, np.int64)
        return sorted(self._found[:count].tolist())

    def months_of(self, account: int, end_offset: int = TIME_END_NS) -> AccountMonths:
        """Return an account's months, by the records below an offset."""
        billings: list[Billing] = []
        for row in self.rows_of(account):
            _, offset, from_ns, zone, day = self._rows.array[row].item()
            if offset < end_offset:
                billings = [one for one in billings if one.from_ns < from_ns]
                billings.append(Billing(from_ns, day, self._zones[zone][1]))
        return AccountMonths(billings) if billings else NO_BILLINGS

    def zone_for_record(self, zone: ZoneTable) -> ZoneTable | int:
        """Return a zone as `SetBilling` has it."""
        return next(
            (
                place
                for place, (_, known) in enumerate(self._zones)
                if known.name == zone.name and known == zone
            ),
            zone,
        )

    def add(self, change: SetBilling, offset: int) -> None:
        """Take the record at an offset in. Raises RemoteProtocolError where it names a zone that the log lacks."""
        zone = change.zone
        if isinstance(zone, ZoneTable):
            self._zones.append((offset, zone))
            zone = len(self._zones) - 1
        if not 0 <= zone < len(self._zones):
            raise RemoteProtocolError(
                f"the record at offset {offset} names a time zone that isn't in the log"
            )
        self._extend(np.array([(change.account, offset, change.from_ns, zone, change.day)], BILLING))

    def _extend(self, rows: Rows) -> None:
        if self.native is None:
            self._rows, self._index = Arena(BILLING, reserve_rows=_ROWS_RESERVED), Index()
        end = self.count + len(rows)
        self._rows.ensure(end)
        self._rows.array[self.count : end] = rows
        while self.count < end:
            self._index.make_room()
            index = self._index.table, self._index.shards
            self.native = core.structures["billings"](rows=self._rows.array, index=index, seed=self._salt)
            self.count = core.index_billings(self.native, self.count, end)

    def _below(self, offset: int) -> int:
        """Return how many rows are of records below an offset."""
        count = self.count
        while count and self._rows.array[count - 1]["offset"] >= offset:
            count -= 1
        return count

    def take_back(self, applied: int) -> None:
        """Take back the records from an offset on."""
        kept = self._below(applied)
        if kept < self.count:
            core.unindex_billings(self.native, kept, self.count)
            self.count = kept
        self._zones = [(offset, zone) for offset, zone in self._zones if offset < applied]

    def parts(self, applied: int) -> dict[str, Rows | bytes]:
        """Return the parts of a checkpoint as of the folded offset; none where there is no row."""
        rows = self.rows[: self._below(applied)]
        zones = [(offset, zone) for offset, zone in self._zones if offset < applied]
        return (
            {"ledger.billings": rows.copy(), "ledger.zones": msgspec.msgpack.encode(zones)}
            if len(rows)
            else {}
        )

    def load(self, parts: Mapping[str, Any]) -> None:
        """Take the parts of a checkpoint. Raises ValueError or msgspec.DecodeError where they don't fit together."""
        if "ledger.billings" not in parts:
            return
        rows = np.asarray(parts["ledger.billings"])
        self._zones = msgspec.msgpack.decode(bytes(parts["ledger.zones"]), type=list[tuple[int, ZoneTable]])
        if (
            rows.dtype != BILLING
            or (rows["zone"] >= len(self._zones)).any()
            or (rows["day"] - 1 >= CYCLE_DAY_MAX).any()
        ):
            raise ValueError("the billing days don't fit their zones")
        self._extend(rows)
