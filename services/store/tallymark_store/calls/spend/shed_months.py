"""Reads the totals of the shed months that a query of spend covers, and keeps them as columns.

The read takes many turns of the event loop, in which recounts may change month records. Those accounts are
read again.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Final

import numpy as np

from tallymark_framing.turns import Turns
from tallymark_protocol.arithmetic import int128
from tallymark_protocol.periods.boundaries import Period
from tallymark_store.distinct_values import sorted_distinct
from tallymark_store.engine.ports import Offload
from tallymark_store.fold.billing.corrections import are_among
from tallymark_store.ledger import Ledger
from tallymark_store.ledger.recount.ended_months import EndedMonths
from tallymark_store.ledger.storage.tables import Rows
from tallymark_store.ledger.storage.usage_rows import UsageRow

_MONTH: Final = np.dtype([("account", "<u8"), ("start_ns", "<i8"), ("end_ns", "<i8"), ("total", "<u8", 2)])
_POINT: Final = np.dtype([("account", "<u8"), ("time_ns", "<i8")])  # months that end by then are shed
_ACCOUNTS_PER_LOAD: Final = 500
_ACCOUNTS_PER_STEP: Final = 50


class ShedMonths:
    """The shed months of a feature that may overlap a period. No `accounts` stands for all.

    Attributes:
        usage_rows: for the accounts whose rows were wanted, the end of their shed months, and those rows.
    """

    def __init__(self, ledger: Ledger, feature_index: int, period: Period, accounts: Sequence[int]) -> None:
        self.usage_rows: dict[int, tuple[int, list[UsageRow]]] = {}
        self._shed, self._feature_index, self._period = ledger.shed, feature_index, period
        self._accounts = np.array(accounts, np.uint64)
        self._changes = ledger.shed.watch(feature_index)
        self._is_read = False  # whether all accounts were read once
        self._with_rows: Rows = np.zeros(0, np.uint64)
        self._months, self._points = [np.zeros(0, _MONTH)], [np.zeros(0, _POINT)]

    async def load(self, ended: EndedMonths, offload: Offload, with_rows: Rows | None) -> None:
        """Read what is lacking or has changed, with the usage rows of some accounts."""
        accounts, turns = self._take_unread(ended, with_rows), Turns()
        step = 1 if len(self._accounts) else _ACCOUNTS_PER_LOAD
        for first in range(0, len(accounts), step):
            some = accounts[first : first + step]
            await ended.load(offload, ended.shed_months(self._period), some.item(0), some.item(-1))
            for start in range(0, len(some), _ACCOUNTS_PER_STEP):
                self._read(ended, some[start : start + _ACCOUNTS_PER_STEP])
                await turns.step()

    def catch_up(self, ended: EndedMonths, with_rows: Rows | None) -> None:
        """Read at once what has changed since `load`."""
        self._read(ended, self._take_unread(ended, with_rows))

    def _take_unread(self, ended: EndedMonths, with_rows: Rows | None) -> Rows:
        """Return in order the accounts that have to be read, and forget what was read of them."""
        if not ended.shed_months(self._period):
            return np.zeros(0, np.uint64)
        unread = [np.fromiter(self._changes.accounts, np.uint64)]
        self._changes.accounts.clear()
        if not self._is_read:
            chains = self._accounts if len(self._accounts) else self._shed.accounts(self._feature_index)
            unread.append(np.array(chains, np.uint64))
            self._is_read = True
        if with_rows is not None:
            unread.append(with_rows[~np.isin(with_rows, self._with_rows)])
            self._with_rows = sorted_distinct(self._with_rows, with_rows)
        found: Rows = sorted_distinct(*unread)
        if len(self._accounts):
            found = found[np.isin(found, self._accounts)]
        for pieces in (self._months, self._points) if len(found) else ():
            rows = np.concatenate(pieces)
            pieces[:] = [rows[~np.isin(rows["account"], found)]]
        return found

    def _read(self, ended: EndedMonths, accounts: Rows) -> None:
        feature_index, utc_months = self._feature_index, ended.shed_months(self._period)
        months, points = [], []
        for account, has_rows in zip(
            accounts.tolist(), are_among(accounts, self._with_rows).tolist(), strict=True
        ):
            until_ns = self._shed.of(account, feature_index).point.time_ns
            found = (ended.record(account, feature_index, month) for month in utc_months)
            records = [record for record in found if record is not None] if until_ns else []
            points.append((account, until_ns))
            months += [
                (account, one.start_ns, one.end_ns, int128.to_words(one.included + one.over))
                for record in records
                for one in record.months
                if one.start_ns < self._period.end_ns and self._period.start_ns < one.end_ns
            ]
            if has_rows:
                self.usage_rows[account] = until_ns, [row for record in records for row in record.rows]
        self._months.append(np.array(months, _MONTH))
        self._points.append(np.array(points, _POINT))

    def months(self) -> Rows:
        """Return the months that overlap the period: account, start, end and total."""
        return np.concatenate(self._months)

    def are_shed(self, months: Rows) -> Rows:
        """Return which rows of the ledger's table are of shed months, as late events leave them."""
        points = np.concatenate(self._points)
        if not len(points):
            return np.zeros(len(months), np.bool_)
        points = points.take(points["account"].argsort())
        own = points.take(points["account"].searchsorted(months["account"]).clip(max=len(points) - 1))
        found: Rows = (own["account"] == months["account"]) & (months["end_ns"] <= own["time_ns"])
        return found
