"""Filters and sorts the accounts of a feature for one page of the list of customers (ADR 57).

It processes `layouts.AccountRow` rows, a limited number at a time.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any, Final, NamedTuple

import numpy as np
import numpy.typing as npt

from tallymark_core.layouts import AccountRow
from tallymark_protocol import limits
from tallymark_protocol.definitions.features import UNLIMITED
from tallymark_protocol.messages import CustomerPosition, CustomerRow, EntitlementResult, StoreCustomers
from tallymark_protocol.periods.boundaries import DAY_NS
from tallymark_protocol.periods.instants import SECOND_NS
from tallymark_protocol.rules.customers import OUTGROWN_DAYS, is_reversed
from tallymark_protocol.rules.entitlements import sums_of
from tallymark_protocol.values.name_search import name_test
from tallymark_store.ledger.rules.phases import has_proration, phase_at
from tallymark_store.ledger.storage.arrays import Ints
from tallymark_store.partition.partition import Partition
from tallymark_store.partition.refusals import RefusalCount
from tallymark_store.queries.account_slices import Accounts

Mask = npt.NDArray[np.bool_]
Keys = npt.NDArray[np.float64]
Position = tuple[float, float, str, int]  # the fields of a `CustomerPosition`
Terms = tuple[tuple[str, int, int], ...]  # plan, version and quantity of each subscription

_KNOWN_USAGE, _KNOWN_ALL = 1, 2  # values of `AccountRow.KNOWN`, as in the core
_NO_REFUSAL: Final = RefusalCount(0, 0)
_FIGURES: Final = [  # the columns that `fill_from_entitlement` fills from an entitlement
    AccountRow.AMOUNT,
    AccountRow.LEFT,
    AccountRow.USED,
    AccountRow.OVERAGE,
    AccountRow.ALLOWS_TAKE,
    AccountRow.PERIOD_USED,
    AccountRow.PERIOD_AMOUNT,
    AccountRow.RUNS_OUT_NS,
    AccountRow.HAS_RUN_OUT,
]


class IncompleteRow(NamedTuple):
    """A row that the core couldn't fill, for example after a window has ended. It needs an entitlement."""

    at: int
    account: int
    # Only for an account without usage: all such accounts with equal terms have equal rows.
    terms: Terms | None


class CustomerSelection:
    """Selects one partition's rows for a page of the list of customers.

    Pass each slice of accounts to `prefilter_accounts`, then its rows to `incomplete_rows`, and then to
    `add`.

    Attributes:
        needs_pace: whether the order or the filter uses the run-out date.
        total: the number of accounts so far that match the filter.
    """

    def __init__(
        self,
        partition: Partition,
        feature_index: int,
        asked: StoreCustomers,
        refused: Mapping[int, RefusalCount],
    ) -> None:
        self._partition, self._feature_index, self._refused = partition, feature_index, refused
        self._call, self._where, self._order = (
            asked.call,
            asked.call.where,
            asked.call.order.removeprefix("-"),
        )
        self._ranks = {code: rank for rank, code in enumerate(asked.plans)}
        self._has_name = name_test(self._where.search)
        after = asked.call.after
        self._after = (
            None if after is None else (after.key, after.second_key, after.account, after.account_id)
        )
        self._idle_figures: dict[Terms | None, list[int]] = {}
        self._first: list[Position] = []
        self._last: Position | None = None  # the last position that can be on the page, once the page is full
        self.needs_pace = self._order == "runs_out" or (
            self._where.runs_out_before_ns,
            self._where.is_outgrown,
        ) != (None, None)
        self.total = 0

    def prefilter_accounts(self, accounts: Accounts, now_ns: int) -> Accounts:
        """Return the accounts that meet the conditions on refusals, name and plan."""
        where, found = self._where, accounts.tolist()
        if where.was_refused is not None:
            found = [one for one in found if (one in self._refused) == where.was_refused]
        if where.search:
            found = [one for one in found if self._has_name(self._account_name(one))]
        if where.plan:
            found = [one for one in found if self._base_plan_code(one, now_ns) == where.plan]
        return accounts if len(found) == len(accounts) else np.array(found, np.uint64)

    def needs_date(self, now_ns: int, row: list[int]) -> bool:
        """Return whether a row's run-out date can matter, given a lower bound for it in the row."""
        bound_ns, where = row[AccountRow.RUNS_OUT_NS], self._where
        if bound_ns <= now_ns:  # the account may have run out
            return True
        if where.runs_out_before_ns is not None:
            return bound_ns < where.runs_out_before_ns
        if where.is_outgrown is not None and bound_ns < now_ns + OUTGROWN_DAYS * DAY_NS:
            return True
        if self._call.order == "runs_out" and self._last is not None:
            return bound_ns // SECOND_NS - now_ns // SECOND_NS <= self._last[0]
        return self._order == "runs_out"

    def incomplete_rows(self, rows: Ints, now_ns: int) -> list[IncompleteRow]:
        """Return the rows that lack a figure which the call needs.

        The caller passes each to `fill_from_entitlement`.
        """
        where, order, ledger = self._where, self._order, self._partition.judged.ledger
        known = rows[:, AccountRow.KNOWN]
        is_active = (rows[:, [AccountRow.USED, AccountRow.PERIOD_USED, AccountRow.HAS_PACE]] != 0).any(axis=1)
        needs_balance = order == "left" or where.is_allowed is not None
        needs_all = np.full(len(rows), needs_balance or order == "amount")
        if order == "share" or where.min_share is not None or self.needs_pace:
            needs_all |= is_active
        is_adjusted = np.zeros(len(rows), np.bool_)  # has caps or reservations, which the core's rows ignore
        if (
            where.is_allowed is not None
            and ledger.caps is not None
            and self._feature_index in ledger.caps.feature_indexes
        ):
            is_adjusted[:] = True
        elif needs_balance and ledger.reservations:
            held = (
                ledger.reservations.total(one, self._feature_index, now_ns)
                for one in accounts_of(rows).tolist()
            )
            is_adjusted = np.fromiter(map(bool, held), np.bool_, len(rows))
        lacks = is_adjusted | (known < np.where(needs_all, _KNOWN_ALL, _KNOWN_USAGE))
        if order in {"share", "used", "amount"} or where.min_share is not None:
            lacks |= rows[:, AccountRow.PERIOD_USED] < 0
        is_idle = (
            (known == _KNOWN_USAGE) & ~(is_adjusted | is_active) & (rows[:, AccountRow.HAS_OWN_GRANTS] == 0)
        )
        found = zip(np.flatnonzero(lacks).tolist(), accounts_of(rows)[lacks].tolist(), strict=True)
        return [
            IncompleteRow(at, one, self._terms_of_idle_account(one, now_ns) if is_idle[at] else None)
            for at, one in found
        ]

    def fill_from_cache(self, rows: Ints, incomplete: list[IncompleteRow]) -> list[IncompleteRow]:
        """Fill rows with the cached figures of an idle account on the same terms. Return the other rows."""
        for one in incomplete:
            if one.terms in self._idle_figures:
                rows[one.at, _FIGURES] = self._idle_figures[one.terms]
        return [one for one in incomplete if one.terms not in self._idle_figures]

    def _terms_of_idle_account(self, account: int, now_ns: int) -> Terms | None:
        """Return an idle account's subscriptions if they alone determine its amount, else None."""
        subscriptions = self._partition.judged.ledger.subscriptions
        uid, found = self._partition.judged.ledger.features[self._feature_index].uid, []
        for timeline in subscriptions.of(account).values():
            for phase in timeline:
                allowance = (
                    subscriptions.plans[phase.plan, phase.version].allowances.get(uid) if phase.plan else None
                )
                if uid in phase.overrides or has_proration([phase]) or (allowance and allowance.rollover):
                    return None
            if running := phase_at(timeline, now_ns):
                found.append((running.plan, running.version, running.quantity))
        return tuple(found)

    def fill_from_entitlement(self, rows: Ints, row: IncompleteRow, found: EntitlementResult) -> None:
        """Write the figures of an account's entitlement into its row."""
        sums, runs_out_ns = sums_of(found), 0 if found.estimate is None else found.estimate.runs_out_ns
        amounts = sums.amount, sums.left, sums.used + sums.overage, sums.overage, sums.is_allowed
        in_period = sums.period_used, sums.period_amount
        has_run_out = found.estimate is not None and found.estimate.has_run_out
        figures = [UNLIMITED if one is None else min(one, limits.VALUE_MAX) for one in (*amounts, *in_period)]
        figures += runs_out_ns, has_run_out
        rows[row.at, _FIGURES] = figures
        if row.terms is not None and not (sums.used or sums.overage or sums.period_used or found.held):
            self._idle_figures[row.terms] = figures

    def add(self, rows: Ints, now_ns: int) -> None:
        """Count the rows that match the filter, and keep those that may be on the page."""
        rows = rows[self._meets_filter(rows, now_ns)]
        self.total += len(rows)
        accounts, (keys, seconds) = accounts_of(rows), self._sort_keys(rows, now_ns)
        is_near = np.full(len(rows), self._call.limit > 0)
        if self._after is not None:
            is_near &= keys >= self._after[0]
        if self._last is not None:
            is_near &= keys <= self._last[0]
        numbers = accounts[is_near].tolist()
        found = zip(
            keys[is_near].tolist(),
            seconds[is_near].tolist(),
            map(self._account_name, numbers),
            numbers,
            strict=True,
        )
        low, high = (self._last, self._after) if is_reversed(self._call.order) else (self._after, self._last)
        self._first += [one for one in found if (low is None or low < one) and (high is None or one < high)]
        if len(self._first) > 2 * self._call.limit + 1:
            self._trim_to_page()
            self._last = self._first[-1]

    def _trim_to_page(self) -> None:
        self._first.sort(reverse=is_reversed(self._call.order))
        del self._first[self._call.limit + 1 :]

    def first_positions(self) -> list[Position]:
        """Return the sort positions of the page's accounts so far, plus one more if there is a next page."""
        self._trim_to_page()
        return self._first

    def result_row(self, position: Position, now_ns: int) -> CustomerRow:
        """Return the result row of the account at a sort position."""
        account = position[-1]
        refused = self._refused.get(account, _NO_REFUSAL)
        return CustomerRow(CustomerPosition(*position), self._base_plan_code(account, now_ns), *refused)

    def _meets_filter(self, rows: Ints, now_ns: int) -> Mask:
        where, found = self._where, np.ones(len(rows), np.bool_)
        if where.min_share is not None:
            found &= _used_fractions(rows) >= where.min_share
        if where.has_overage is not None:
            found &= (rows[:, AccountRow.OVERAGE] > 0) == where.has_overage
        if where.runs_out_before_ns is not None:
            found &= _run_out_before(rows, where.runs_out_before_ns)
        if where.is_outgrown is not None:
            span_ns = OUTGROWN_DAYS * DAY_NS
            is_outgrown = _run_out_before(rows, now_ns + span_ns) | (rows[:, AccountRow.OVERAGE] > 0)
            is_outgrown |= rows[:, AccountRow.OVER_UNTIL_NS] > now_ns - span_ns
            is_outgrown |= np.array([one in self._refused for one in accounts_of(rows).tolist()], np.bool_)
            found &= is_outgrown == where.is_outgrown
        if where.is_allowed is not None:
            found &= (rows[:, AccountRow.ALLOWS_TAKE] != 0) == where.is_allowed
        if where.used_since_ns is not None:
            found &= rows[:, AccountRow.USED_UNTIL_NS] > where.used_since_ns
        return found

    def _sort_keys(self, rows: Ints, now_ns: int) -> tuple[Keys, Keys]:
        """Return the primary and secondary sort keys of some rows.

        Accounts without a plan or a run-out date come last in both directions.
        """
        keys: npt.NDArray[Any] = np.zeros(len(rows))
        seconds: Keys = np.zeros(len(rows))
        match self._order:
            case "plan":
                plans = (self._base_plan_code(one, now_ns) for one in accounts_of(rows).tolist())
                keys = np.array([self._ranks.get(plan, np.nan) for plan in plans], np.float64)
            case "share":
                keys = _used_fractions(rows)
            case "used":
                keys = rows[:, AccountRow.PERIOD_USED]
            case "amount":
                amounts = rows[:, AccountRow.PERIOD_AMOUNT]
                keys = np.where(amounts == UNLIMITED, np.inf, amounts)
            case "left":
                keys = np.where(rows[:, AccountRow.LEFT] == UNLIMITED, np.inf, rows[:, AccountRow.LEFT])
                seconds = -rows[:, AccountRow.OVERAGE].astype(np.float64)
            case "overage":
                keys = rows[:, AccountRow.OVERAGE]
            case "refusals":
                counts = [self._refused.get(one, _NO_REFUSAL).count for one in accounts_of(rows).tolist()]
                keys = np.array(counts, np.float64)
            case "runs_out":  # by the time remaining, which is stable from one page to the next
                runs_out_ns = rows[:, AccountRow.RUNS_OUT_NS]
                keys = np.where(runs_out_ns != 0, runs_out_ns // SECOND_NS - now_ns // SECOND_NS, np.nan)
                keys[_have_run_out(rows)] = -1
        sign = -1.0 if self._call.order.startswith("-") else 1.0
        return np.where(np.isnan(keys), np.inf, sign * keys), sign * seconds

    def _account_name(self, account: int) -> str:
        return self._partition.judged.names.name_of(account) or str(account)

    def _base_plan_code(self, account: int, now_ns: int) -> str:
        """Return the code of an account's base plan, or else of the default plan.

        If the account has several, a plan that includes the feature is preferred.
        """
        ledger, found = self._partition.judged.ledger, []
        defaults, subscriptions = ledger.versions.default_plans, ledger.subscriptions
        record, default = ledger.features[self._feature_index], defaults[-1][1] if defaults else None
        for group, timeline in subscriptions.of(account).items():
            phase = phase_at(timeline, now_ns)
            if phase is not None and phase.plan:
                version = subscriptions.plans[phase.plan, phase.version]
                if version.record.plan.kind == "base":
                    has_feature = record.uid in version.allowances or record.uid in phase.overrides
                    found.append((not has_feature, False, phase.plan))
                    default = None if default is not None and default.group == group else default
        if default is not None:
            found.append((record.plan is None, True, default.code))
        return min(found)[-1] if found else ""


def accounts_of(rows: Ints) -> Accounts:
    """Return the accounts of some rows."""
    return rows[:, AccountRow.ACCOUNT].view(np.uint64)


def _used_fractions(rows: Ints) -> Keys:
    """Return each row's fraction used in its period; 0 if the amount is 0 or unlimited."""
    used, amounts = rows[:, AccountRow.PERIOD_USED], rows[:, AccountRow.PERIOD_AMOUNT]
    found: Keys = np.divide(used, amounts, out=np.zeros(len(rows)), where=amounts > 0)
    return found


def _have_run_out(rows: Ints) -> Mask:
    amounts, covered = rows[:, AccountRow.AMOUNT], rows[:, AccountRow.USED] - rows[:, AccountRow.OVERAGE]
    found: Mask = (amounts > 0) & ((covered >= amounts) | (rows[:, AccountRow.HAS_RUN_OUT] != 0))
    return found


def _run_out_before(rows: Ints, time_ns: int) -> Mask:
    runs_out_ns = rows[:, AccountRow.RUNS_OUT_NS]
    found: Mask = _have_run_out(rows) | ((runs_out_ns != 0) & (runs_out_ns < time_ns))
    return found
