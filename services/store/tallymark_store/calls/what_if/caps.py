"""Chooses the caps that a draft's replay enforces, and splits usage at their windows. Read-only.

Stored usage has passed the account's real caps on usage, so only new and changed ones can refuse it. Every
budget can, because the draft changes how much of the usage is overage.
"""

from __future__ import annotations

from collections.abc import Sequence

from tallymark_protocol.definitions.caps import has_limit, window_of_cap
from tallymark_protocol.model import Cap
from tallymark_protocol.periods.boundaries import Period
from tallymark_store.calls.what_if.days import AccountDays, IntervalUsage, Portion
from tallymark_store.ledger.caps.counter import Caps
from tallymark_store.ledger.caps.sources import EffectiveCap, caps_of
from tallymark_store.ledger.reads.replayed_caps import CapRoom, ReplayedCaps
from tallymark_store.ledger.state import LedgerState


class CapTooFineError(Exception):
    """The stored totals don't tell what a cap would have counted. The replay must begin again without it."""


class DraftCaps(ReplayedCaps):
    """An account's caps during one replay under a draft.

    Args:
        days: reads the account's daily usage.
        feature_index: the feature's index in the ledger.
        windows: finds the windows of caps.
        real: the real ledger.
        draft: the ledger in which the account has the draft.
        actual: the account's usage in the real ledger.
        uncapped: its usage in the draft's ledger, without caps.
        too_fine: the codes of the caps that can't be replayed. The replay adds to them.
    """

    def __init__(
        self,
        days: AccountDays,
        feature_index: int,
        windows: Caps,
        *,
        real: LedgerState,
        draft: LedgerState,
        actual: Sequence[IntervalUsage],
        uncapped: Sequence[IntervalUsage],
        too_fine: set[str],
    ) -> None:
        own = real.account_caps.of(days.account, real.features[feature_index].uid)
        super().__init__(days.account, feature_index)
        self._own, self._draft, self._windows = [one for one in own if not one.expires_ns], draft, windows
        self._real, self._days, self._too_fine = real, days, too_fine
        self._overages, self._uncapped = [one for one in actual if one.over], uncapped
        self._positions = {(one.first_ns, one.cost): position for position, one in enumerate(uncapped)}
        self._unchanged: list[Cap] = []
        self._splits: dict[tuple[str, ...], list[list[Portion]] | None] = {}  # by their dimensions

    def _window_at(self, held: EffectiveCap, time_ns: int) -> Period:
        return self._windows.window_at(self._account, self._feature_index, held, time_ns)

    def _caps_in(self, ledger: LedgerState, time_ns: int) -> tuple[list[EffectiveCap], int]:
        record, v14_ns = ledger.features[self._feature_index], self._real.histories_ns
        return caps_of(
            record, ledger.subscriptions, ledger.billings, self._own, self._account, time_ns, v14_ns=v14_ns
        )

    def _caps_at(self, time_ns: int) -> tuple[list[EffectiveCap], int]:
        real, real_until_ns = self._caps_in(self._real, time_ns)
        held, until_ns = self._caps_in(self._draft, time_ns)
        had = [_cap_signature(one.cap) for one in real]
        self._unchanged = [one.cap for one in held if _cap_signature(one.cap) in had]
        chosen = [one for one in held if self._can_refuse(one.cap) and self._check_replayable(one.cap)]
        return chosen, min(until_ns, real_until_ns)

    def is_new(self, cap: Cap) -> bool:
        """Return whether the draft adds or changes a cap, at the instant of the last call."""
        return cap not in self._unchanged

    def _can_refuse(self, cap: Cap) -> bool:
        return has_limit(cap) and (cap.counts == "overage" or self.is_new(cap))

    def _check_replayable(self, cap: Cap) -> bool:
        keys = _keys_of([cap])
        if window_of_cap(cap).kind in {"clock", "first_use"} or (keys and self._split_by(keys) is None):
            self._too_fine.add(cap.code)
        return cap.code not in self._too_fine

    def _split_by(self, keys: tuple[str, ...]) -> list[list[Portion]] | None:
        if keys not in self._splits:
            self._splits[keys] = self._days.split(self._uncapped, keys)
        return self._splits[keys]

    def portions(self, time_ns: int, cost: int) -> list[Portion]:
        """Split an interval's usage so that each cap counts a portion whole, or not at all.

        The result is empty for usage that belongs to no month. Raises CapTooFineError.
        """
        if (position := self._positions.get((time_ns, cost))) is None:
            return []
        last_ns, held = self._uncapped[position].last_ns, self.held_at(time_ns)
        finer = [
            one.cap
            for one, _ in held
            if _keys_of([one.cap]) or self._window_at(one, time_ns).end_ns <= last_ns
        ]
        if not finer:
            return [Portion(time_ns, last_ns, cost, {})]
        if (split := self._split_by(_keys_of(finer))) is None:
            raise self._give_up(finer)
        return split[position]

    def rooms_of(self, portion: Portion) -> list[CapRoom]:
        """Return the caps that limit a portion. Raises CapTooFineError."""
        held = [one.cap for one, _ in self.held_at(portion.first_ns)]
        if unsplit := [cap for cap in held if not portion.properties.keys() >= {*_keys_of([cap])}]:
            raise self._give_up(unsplit)
        rooms = self.rooms(portion.first_ns, portion.properties)
        if cut := [one.cap for one in rooms if one.tally.window.end_ns <= portion.last_ns]:
            raise self._give_up(cut)
        return [one if self.is_new(one.cap) else self._with_real_overage(one) for one in rooms]

    def _with_real_overage(self, budget: CapRoom) -> CapRoom:
        """Let an unchanged budget allow its window's real overage: it may have been set later."""
        window = budget.tally.window
        over = sum(one.over for one in self._overages if window.start_ns <= one.first_ns < window.end_ns)
        return budget._replace(amount=max(budget.amount, over))

    def _give_up(self, caps: Sequence[Cap]) -> CapTooFineError:
        self._too_fine.update(cap.code for cap in caps)
        return CapTooFineError()


def _keys_of(caps: Sequence[Cap]) -> tuple[str, ...]:
    return tuple(sorted({key for cap in caps for key in (cap.per, *cap.where) if key}))


def _cap_signature(cap: Cap) -> tuple[object, ...]:
    return cap.amount, cap.amounts, window_of_cap(cap), cap.per, cap.where, cap.if_missing, cap.counts
