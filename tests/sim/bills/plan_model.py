"""Allowances and rollover in plain Python: what a subscription has left, while time passes and events draw on
it.
"""

from __future__ import annotations

import datetime as dt
from collections.abc import Callable
from dataclasses import dataclass, replace
from fractions import Fraction
from math import floor

from .calendars import FIRST, NEVER, Anchor
from .timelines import Payment, Phase, Terms, Window


@dataclass
class Piece:
    """An amount that is gone at one instant, unless it is used."""

    expires: dt.datetime
    resets: dt.datetime  # when its window ends
    amount: int


@dataclass(frozen=True)
class _Bought:
    """What an account has paid for in a window."""

    phase: Phase  # of the last change
    amount: Fraction
    ended: dt.datetime | None = None  # when the account lost the allowance


def _amount(terms: Terms | None) -> int | None:
    return None if terms is None else terms.amount


class Pool:
    """The allowance of one subscription. Its methods take instants in rising order.

    Args:
        phases: the subscription's timeline.
        zone: the account's.
        default_at: returns the monthly amount that the subscription would replace at an instant.
        default_use: returns what that amount has covered of a window, if it is in force just before an
            instant.
    """

    def __init__(
        self,
        phases: list[Phase],
        zone: str,
        default_at: Callable[[dt.datetime], int] = lambda _: 0,
        default_use: Callable[[Window, dt.datetime], int] = lambda *_: 0,
    ) -> None:
        self._coming, self._zone = list(phases), zone
        self._default_at, self._default_use = default_at, default_use
        self.phase = Phase(FIRST)
        self._paid: Phase | None = None  # the last phase that neither a trial nor a pause has suspended
        self._own = self._used = self._trial_used = 0  # in the running window
        self._carried: list[int] = []  # for each unit, in how many months it can be used, from this window on
        self._bought: _Bought | None = None  # including the changes during a trial or a pause
        self._trial_given: int | None = None  # the most that the trial includes in a window
        self._since = FIRST  # from when the window has been in force
        self._uses: list[tuple[dt.datetime, Phase, int]] = []  # all paid usage, with `_since`

    @property
    def is_in_force(self) -> bool:
        """Whether the subscription includes the feature."""
        return _amount(self.phase.terms) is not None

    def advance(self, time: dt.datetime) -> None:
        """Pass through all phases up to an instant."""
        while self._coming and self._coming[0].starts <= time:
            before, phase = self.phase, self._coming.pop(0)
            self.phase, is_active = phase, not (phase.trial or phase.is_paused)
            if phase.trial_window is not before.trial_window:
                self._trial_used = 0
            if phase.trial:
                self._change_trial(phase, before)
            if _amount(phase.paid) is not None:
                had = self._bought
                if is_active and not phase.paid.version.prorates:
                    had = self._paid and _Bought(self._paid, self._own)
                self._bought = _Bought(phase, self._amount_after(had, phase))
            elif self._bought and not self._bought.ended:
                self._bought = replace(self._bought, ended=phase.starts)
            if phase.paid is None or (is_active and phase.paid.amount is None):
                self._paid, self._carried = None, []
            elif is_active:
                self._enter(phase, before)

    def _change_trial(self, phase: Phase, before: Phase) -> None:
        """Nobody pays for an upgrade in a trial, so a plan that prorates gives nothing for it."""
        is_new, amount = phase.trial_starts == phase.starts, phase.trial.amount
        is_whole = phase.is_whole or not phase.trial.version.prorates
        if is_new or (is_whole and amount != _amount(before.trial)):
            self._trial_given = amount
        elif self._trial_given is None and amount is not None and _amount(before.trial) is None:
            self._trial_given = self._default_at(phase.starts)

    def _amount_after(self, had: _Bought | None, phase: Phase) -> Fraction:
        """Return the own amount of the running window after a phase has begun, without rounding."""
        window, terms, payment = phase.window, phase.paid, phase.payment
        goes_on = had is not None and not had.ended
        whole = had.phase.paid.amount if goes_on else 0 if terms.anchor else self._default_at(phase.starts)
        own = had.amount if goes_on and had.phase.window is window else whole
        if payment is None:
            return own if goes_on and whole == terms.amount else terms.amount
        if terms.version.prorates and (loss := self._loss()).ends_contract:
            payment = replace(payment, ends=min(payment.ends, loss.starts))
        if window.starts == phase.starts:
            own = whole = 0
        elif payment.paused:
            own = whole = 0
            if (last := self._paid) and window.starts < payment.paused:
                own = self._own if last.window is window else last.paid.amount
                own = max(own - last.paid.amount * payment.fraction(payment.paused), 0)
        elif had and had.ended and window.starts < had.ended and had.phase.paid.anchor == terms.anchor:
            # The usage before the gap stays, and so does the amount that was paid for.
            own = max(had.amount + (whole - had.phase.paid.amount) * payment.fraction(had.ended), 0)
        return max(own + (terms.amount - whole) * payment.fraction(phase.starts), 0)

    def _enter(self, phase: Phase, before: Phase) -> None:
        last, window = self._paid, phase.window
        if last is None or last.window is not window:
            if last:  # a window ends by the terms of its last instant
                self._own = max(floor(self._own) - last.paid.amount * self._unpaid(last, phase), 0)
                self._carried = [one for one in self._unused(last, is_whole=last.window.is_whole) if one]
            self._used = 0 if last else self._usage_that_stays(phase)
        if last is None or last.window is not window or before is not last:
            self._since = phase.starts
        self._paid, self._own = phase, self._bought.amount

    def _unpaid(self, last: Phase, phase: Phase) -> Fraction:
        """Return the part of a whole allowance that a prorated change leaves unpaid in the former window."""
        window, payment = last.window, phase.payment
        is_cut = not window.is_whole and window.ends == phase.starts
        is_credited = is_cut and phase.is_prorated_restart and payment and payment.fraction(phase.starts) == 1
        since = payment and (payment.paused or (is_credited and phase.starts))
        if not since or since > window.ends:
            return Fraction(0)
        start, end = last.whole
        rest = Payment(window.ends if window.is_whole else max(end, window.ends), end - start)
        return rest.fraction(since)

    def _usage_that_stays(self, phase: Phase) -> int:
        """Return what is used of a window when an allowance begins in it.

        After a cancellation, another anchor means another payment.
        """
        window, anchor = phase.window, phase.paid.anchor
        start = anchor.span(phase.starts)[0] if anchor else window.starts
        self._uses = [  # they belong to this window from now on, whatever anchor it gets
            (
                since,
                replace(one, window=window) if since >= start and anchor in {None, one.paid.anchor} else one,
                amount,
            )
            for since, one, amount in self._uses
        ]
        used = sum(amount for _, one, amount in self._uses if one.window is window)
        return used if anchor else used + self._default_use(window, phase.starts)

    def _unused(self, phase: Phase, *, is_whole: bool = True) -> list[int]:
        """Return for each unit that is left how many more months it lasts.

        What is gone first is used first.
        """
        months, most = phase.paid.rollover
        aged = is_whole * phase.paid.version.length
        units = sorted([*(left - aged for left in self._carried), *[months] * floor(self._own)])
        excess = max(len(units) - most, 0) if months else 0
        return [*[0] * excess, *units[excess:]][self._used :]

    def pieces(self) -> list[Piece]:
        """Return what is left, in the order in which it is used."""
        phase = self.phase
        if phase.trial:
            end = self._first(
                lambda one: (
                    one.trial_window is not phase.trial_window or _amount(one.terms) is None or not one.trial
                )
            ).starts
            return [
                Piece(end, end, max(min(phase.trial.amount, self._trial_given or 0) - self._trial_used, 0))
            ]
        units, end = self._unused(phase), phase.window.ends
        stop = self._first(lambda one: bool(one.trial) or _amount(one.terms) is None)
        if (loss := self._loss()).starts <= end:
            return [Piece(loss.starts, stop.starts, len(units))]
        return [
            Piece(self._later(end, months), min(end, stop.starts), units.count(months))
            for months in sorted(set(units))
        ]

    def outlasting(self, end: dt.datetime) -> int:
        """Advance from just before an instant to that instant. Return how much of the balance stays."""
        before, left = self.phase, sum(one.amount for one in self.pieces())
        self.advance(end)
        phase = self.phase
        if not self.is_in_force or bool(phase.trial) != bool(before.trial):
            return 0
        if phase.trial:
            return left if phase.trial_window is before.trial_window else 0
        return left if phase.window is before.window else len(self._carried)

    def _loss(self) -> Phase:
        """Return the phase that ends the paid allowance. A trial or a pause takes no amount away."""
        return self._first(lambda one: not one.paid or (one.terms is one.paid and one.paid.amount is None))

    def _later(self, time: dt.datetime, months: int) -> dt.datetime:
        anchor = Anchor.at(time, self._zone)
        for _ in range(months):
            time = anchor.span(time)[1]
        return time

    def _first(self, holds: Callable[[Phase], bool]) -> Phase:
        return next(filter(holds, self._coming), Phase(NEVER))

    def use(self, amount: int) -> None:
        """Draw an amount."""
        if self.phase.trial:
            self._trial_used += amount
        else:
            self._used += amount
            self._uses.append((self._since, self.phase, amount))
