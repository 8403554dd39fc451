"""The base of the replays that only watch. They store no rows, and stay quick with many credits."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Final

from tallymark_protocol.periods.boundaries import Period
from tallymark_store.ledger.history.credit_queue import CreditQueue
from tallymark_store.ledger.notes import LateSettlement
from tallymark_store.ledger.recount.account_grants import AccountGrants
from tallymark_store.ledger.recount.replay import Replayer
from tallymark_store.ledger.recount.replay_state import ReplayGrant
from tallymark_store.ledger.recount.shedding import ReplayRange
from tallymark_store.ledger.state import LedgerState
from tallymark_store.ledger.storage.usage_rows import UsageRow

_FEW_GRANTS: Final = 8  # more need a `CreditQueue`


class QueuedReplayer(Replayer):
    """A replay whose steps see only the credits that they can reach. It begins with `_rows_before`."""

    def __init__(self, ledger: LedgerState, grants: AccountGrants) -> None:
        super().__init__(ledger, grants.account, grants.feature_index, skips_measuring=True, grants=grants)
        self._credits: CreditQueue | None = None

    def _rows_before(self, end_ns: int, replay_range: ReplayRange | None) -> list[UsageRow]:
        """Restore the starting point. Return the rows up to an instant, and those of later settlements."""
        rows = self._restore_start(replay_range)
        notes = [note for note in self._notes if isinstance(note, LateSettlement)]
        if len(self.grants.all) > _FEW_GRANTS:
            self._credits = CreditQueue(self.grants, self._order, notes)
        settlements = {note.used_ns for note in notes}
        return [row for row in rows if row.start_ns < end_ns or row.start_ns in settlements]

    def _replay_interval(
        self,
        rows: Sequence[UsageRow],
        interval: Period,
        period: Period,
        reserved: Sequence[tuple[ReplayGrant, int]],
    ) -> None:
        """Draw an interval's usage. Afterwards `_uses` has only that interval."""
        self._uses.clear()
        if self._credits is not None:
            if any(row.cost < 0 for row in rows):
                self._credits.offer_all()
            else:
                self._credits.offer_for(sum(row.cost for row in rows), rows[0].start_ns)
        super()._replay_interval(rows, interval, period, reserved)

    def _add_result_rows(self, rows: Sequence[UsageRow], interval: Period, over: int, withheld: int) -> None:
        """Watching needs no new usage rows."""

    def _pay_debt(self, time_ns: int) -> None:
        self._offer_payers(time_ns)
        super()._pay_debt(time_ns)

    def _offer_payers(self, time_ns: int) -> None:
        """Put back the credits that may pay debt at a payment instant. A repeat changes nothing."""
        if self._credits is not None:
            self._credits.offer_for(self._debt.due_max(time_ns), time_ns)
