"""Applies a correction step to the grants of features that aren't recounted.

Events that the step removes are refunded by the rule for voids (`legacy_refunds`), and events that it
restores are charged again. An account's events that fall in the same grant, window and month are handled
together.

A grant's row has two windows. An event from an earlier window refunds overage first, then one-time grants.
`Step.refunded` records how much corrections have refunded in each month, and a restored event is charged no
more than that.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterator
from typing import NamedTuple

import numpy as np

from tallymark_core.library import core
from tallymark_protocol import limits
from tallymark_protocol.arithmetic import int128
from tallymark_store.distinct_values import sorted_distinct
from tallymark_store.fold.billing.correction_steps import Charges, Ints, Step, Use, unpacked
from tallymark_store.ledger.features.legacy_costs import Cost
from tallymark_store.ledger.recount.replay import windows_with_replay
from tallymark_store.ledger.state import LedgerState
from tallymark_store.ledger.storage.tables import read_int128
from tallymark_store.ledger.updates import draws
from tallymark_store.ledger.updates.legacy_refunds import is_window_forgotten, refund
from tallymark_store.ledger.updates.voided_events import VoidedEvent


class LegacyCorrection(NamedTuple):
    """Applies the record of a correction step to a ledger."""

    ledger: LedgerState
    offset: int
    append_ns: int

    def apply(self, step: Step) -> Charges:
        """Refund and charge the grants. Return the changes to `Step.refunded`."""
        refunded = Counter({(account, uid, month): amount for account, uid, month, amount in step.refunded})
        before = refunded.copy()
        for event, cost in self._sum_alike(unpacked(step.given_back, Use.WORDS)):
            key, charged = self._month_key(event, cost), self._charged_in_month(event, cost)
            refund(self.ledger, event, cost, None, self.offset, self.append_ns, has_v7_rules=True)
            if self._is_window_forgotten(event, cost):
                refunded[key] += charged - self._charged_in_month(event, cost)
        for event, cost in self._sum_alike(unpacked(step.used_again, Use.WORDS)):
            if self._is_window_forgotten(event, cost):
                key = self._month_key(event, cost)
                charged = min(cost.amount, refunded[key])
                refunded[key] -= charged
                self._add_included_usage(event, cost._replace(amount=cost.amount - charged))
                self._charge_restored_event(event, cost._replace(amount=charged))
            elif cost.tracks_usage or self._has_same_windows_now(event, cost):
                self._charge_restored_event(event, cost)
        refunded.subtract(before)
        return [
            (*key, max(min(amount, limits.VALUE_MAX), -limits.VALUE_MAX))
            for key, amount in refunded.items()
            if amount
        ]

    def _charge_restored_event(self, event: VoidedEvent, cost: Cost) -> None:
        """Draw the cost of a restored event from the grants of its event time."""
        ledger, offset, append_ns = self.ledger, self.offset, self.append_ns
        feature_index, time_ns = ledger.feature_index_of(cost.uid), min(event.time_ns, event.stored_ns)
        use = event.account, feature_index, cost.amount, time_ns, event.offset, offset, append_ns
        if cost.amount > 0 and not ledger.features[feature_index].deleted:
            draws.call_core_until_done(
                ledger, lambda: core.draw_cost(ledger.tables.native, *use), offset, append_ns
            )

    def _sum_alike(self, uses: Ints) -> Iterator[tuple[VoidedEvent, Cost]]:
        """Find the sets of events that are treated alike.

        Yield one event of each set, with the set's total cost. The rows of one account and feature must be
        adjacent.
        """
        changes = (np.diff(uses[:, : Use.OFFSET], axis=0) != 0).any(axis=1)
        for rows in np.split(uses, np.flatnonzero(changes) + 1) if len(uses) else ():
            account, uid, tracks_usage = rows[0, : Use.OFFSET].tolist()
            account &= limits.ACCOUNT_ID_MAX
            if (feature_index := self.ledger.feature_index_of(uid)) < 0:
                continue
            times = np.minimum(rows[:, Use.TIME], rows[:, Use.STORED]).clip(0)
            instants, offsets = self._alike_boundaries(account, feature_index, times)
            keys = (
                instants.searchsorted(times, side="right"),
                instants.searchsorted(rows[:, Use.STORED], side="right"),
                offsets.searchsorted(rows[:, Use.OFFSET], side="right"),
            )
            kinds = (keys[0] * (len(instants) + 1) + keys[1]) * (len(offsets) + 1) + keys[2]
            order = kinds.argsort(kind="stable")
            firsts = np.flatnonzero(np.diff(kinds[order], prepend=-1))
            costs = np.add.reduceat(rows[order, Use.COST].astype(object), firsts)
            for row, cost in zip(rows[order[firsts]].tolist(), costs.tolist(), strict=True):
                event = VoidedEvent(
                    account, -1, 0, row[Use.OFFSET], row[Use.STORED], max(row[Use.TIME], 0), {}
                )
                yield event, Cost(uid, min(cost, limits.VALUE_MAX), bool(tracks_usage))

    def _alike_boundaries(self, account: int, feature_index: int, times: Ints) -> tuple[Ints, Ints]:
        """Return the sorted instants and offsets at which `_sum_alike` divides an account's events."""
        ledger, instants, offsets = self.ledger, [], []
        windows = windows_with_replay(ledger, account, feature_index)
        rows = list(ledger.tables.chain(account, feature_index))
        for grant in map(ledger.tables.grant, rows):
            instants += [
                int(grant[name]) for name in ("starts_ns", "expires_ns", "window_start", "window_end")
            ]
            instants += [
                window.period.start_ns for window in windows.latest_windows(grant, self.append_ns) if window
            ]
            offsets.append(int(grant["offset"]) + 1)
        while len(times):
            month = ledger.month_of(account, feature_index, int(times.min()))
            instants.append(month.end_ns)
            if rows and (row := core.find_month(ledger.tables.native, rows[0], int(times.min()))) >= 0:
                offsets += [int(ledger.tables.months[row][name]) for name in ("bare_start", "bare_end")]
            times = times[times >= month.end_ns]
        return sorted_distinct(np.array(instants, np.int64)), sorted_distinct(np.array(offsets, np.int64))

    def _grant_rows(self, event: VoidedEvent, cost: Cost) -> list[int]:
        return list(self.ledger.tables.chain(event.account, self.ledger.feature_index_of(cost.uid)))

    def _is_window_forgotten(self, event: VoidedEvent, cost: Cost) -> bool:
        windows = windows_with_replay(self.ledger, event.account, self.ledger.feature_index_of(cost.uid))
        return cost.tracks_usage and is_window_forgotten(
            self.ledger.tables, self._grant_rows(event, cost), windows, event, self.append_ns
        )

    def _has_same_windows_now(self, event: VoidedEvent, cost: Cost) -> bool:
        """Return whether an event from before usage tracking would still draw on the same windows now."""
        if self.ledger.features[self.ledger.feature_index_of(cost.uid)].tracking_uids is not None:
            return False
        grants = self.ledger.tables.grants[self._grant_rows(event, cost)]
        grants = grants[(grants["starts_ns"] <= event.stored_ns) & (event.stored_ns < grants["expires_ns"])]
        ends = np.minimum(grants["window_end"], grants["expires_ns"])
        return len(grants) > 0 and bool(
            ((grants["window_start"] <= event.stored_ns) & (self.append_ns < ends)).all()
        )

    def _month_key(self, event: VoidedEvent, cost: Cost) -> tuple[int, int, int]:
        month = self.ledger.month_of(
            event.account, self.ledger.feature_index_of(cost.uid), min(event.time_ns, event.stored_ns)
        )
        return event.account, cost.uid, month.start_ns

    def _month_row(self, event: VoidedEvent, cost: Cost) -> int:
        rows, time_ns = self._grant_rows(event, cost), min(event.time_ns, event.stored_ns)
        return (
            core.find_month(self.ledger.tables.native, rows[0], time_ns) if rows and cost.tracks_usage else -1
        )

    def _charged_in_month(self, event: VoidedEvent, cost: Cost) -> int:
        """Return the overage of an event's month, plus the usage that one-time grants covered in it."""
        row = self._month_row(event, cost)
        months = self.ledger.tables.months
        return 0 if row < 0 else read_int128(months[row]["over"]) + int(months[row]["prepaid"])

    def _add_included_usage(self, event: VoidedEvent, cost: Cost) -> None:
        """Add a cost to the included usage of an event's month, without drawing on a grant."""
        if (row := self._month_row(event, cost)) >= 0:
            month = self.ledger.tables.save_month(self.offset, row)
            month["included"] = int128.to_words(read_int128(month["included"]) + cost.amount)
