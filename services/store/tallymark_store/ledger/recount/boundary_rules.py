"""Gives the core what it needs, besides the rows of grants, to find the intervals of late events (`intervals.c`).

That is the default allowances of the features, and an **outline** of each account whose rows don't tell its
history: its plan or a grant has changed, it has windows that don't follow the calendar, or one of its loads
counts only for some periods.
"""

from __future__ import annotations

import weakref
from collections.abc import Iterator
from typing import TYPE_CHECKING, Final

import numpy as np

from tallymark_core.layouts import BoundaryRule, ChainBoundaries, FeatureBoundaries, LedgerCounters
from tallymark_protocol.definitions.features import EVERY, EVERY_PLAN
from tallymark_protocol.periods.zones import TIME_END_NS, ZoneTable
from tallymark_store.ledger.grants.windows import NOTHING, DefaultAllowance, GrantWindows
from tallymark_store.ledger.notes import FormerTerms
from tallymark_store.ledger.recount.account_grants import DEFAULT_OFFSET, AccountGrants, ReplayGrant
from tallymark_store.ledger.storage.arrays import Ints

if TYPE_CHECKING:
    from tallymark_store.ledger.state import Ledger

TermRow = tuple[int, int, int, int, int, int]  # the core's `tm_boundary_rule`

_INSTANT: Final = 0  # the kinds of terms, as in the core's header
_WINDOW: Final = 1
_GRANT: Final = 2
_DEFAULT: Final = 3


def _instant(time_ns: int) -> TermRow:
    return _INSTANT, time_ns, time_ns, 0, 0, 0


def _with_room(rows: Ints, count: int) -> Ints:
    longer = np.zeros((2 * count, rows.shape[1]), np.int64)
    longer[: len(rows)] = rows
    return longer


class Outlines:
    """The terms and outlines of one ledger.

    They hold from a call of `serve` until `forget`, while only events are drawn.

    Attributes:
        is_in_use: whether `forget` is due.
    """

    def __init__(self, ledger: Ledger) -> None:
        self.is_in_use = False
        self._ledger: Ledger = weakref.proxy(ledger)  # a ledger that is replaced frees its rows at once
        self._terms: Ints = np.zeros((0, BoundaryRule.WORDS), np.int64)
        self._count = self._common_count = 0  # of the terms; those of the features come first
        self._outlines: Ints = np.zeros((0, ChainBoundaries.WORDS), np.int64)  # by the first grant of a chain
        self._outlined: list[int] = []  # these grants
        self._zones: list[ZoneTable] = []
        self._zone_starts = [0]  # in the core's `zones`
        self._feature_zones: dict[int, int] = {}  # by place
        self._defaults: dict[int, list[tuple[int, TermRow]]] = {}  # by place, each with its rule
        self._irregular: set[int] = set()  # the accounts with windows that don't follow the calendar
        self._known: tuple[object, ...] = (None,) * 5  # what the core's tables were made from
        self._kept_count = 0  # of `Notes.kept_accounts`, likewise

    def serve(self, first: int) -> None:
        """Give the core what it lacks for the chain that a grant begins."""
        if self.is_in_use:
            self._outline(first)
            return
        ledger = self._ledger
        known = ledger.tables, ledger.versions, ledger.opening_balances, ledger.notes, ledger.loads
        if any(one is not other for one, other in zip(known, self._known, strict=True)):
            self._known, self._kept_count = known, 0
            self._use_features()
            self._irregular = set(ledger.opening_balances.grants["account"].tolist())
            self._use_accounts()
        elif self._kept_count < len(ledger.notes.kept_accounts):
            self._use_accounts()
        self.is_in_use, ledger.tables.counters[LedgerCounters.HAS_BOUNDARY_RULES] = True, 1

    def forget(self) -> None:
        """Drop the outlines: the accounts' terms may change from now on."""
        self.is_in_use, self._ledger.tables.counters[LedgerCounters.HAS_BOUNDARY_RULES] = False, 0
        if self._outlined:
            self._outlines[self._outlined] = 0
            self._outlined, self._count = [], self._common_count

    def _use_accounts(self) -> None:
        kept = self._ledger.notes.kept_accounts
        self._irregular.update(kept[self._kept_count :])
        self._kept_count = len(kept)
        accounts = np.sort(np.fromiter(self._irregular, np.uint64, len(self._irregular)))
        self._ledger.tables.set_fields(irregular_accounts=accounts, irregular_account_count=len(accounts))

    def _use_features(self) -> None:
        ledger = self._ledger
        features = np.zeros((len(ledger.features), FeatureBoundaries.WORDS), np.int64)
        self._count, self._zones, self._zone_starts = 0, [], [0]
        for feature_index, recount_start in ledger.versions.recount_starts.items():
            self._feature_zones[feature_index] = zone = self._zone_start(ledger.features[feature_index].zone)
            self._defaults[feature_index] = defaults = list(self._default_terms(feature_index))
            instants = [since_ns for since_ns, _ in ledger.versions.allowances(feature_index)[1:]]
            if recount_start.has_opening_balance:
                instants.append(recount_start.append_ns)
            if 0 < ledger.terms_ns < TIME_END_NS:
                instants.append(ledger.terms_ns)
            terms = self._add([*map(_instant, instants), *(term for _, term in defaults)])
            features[feature_index] = (
                *terms,
                zone,
                0 if recount_start.has_opening_balance else recount_start.append_ns,
            )
        self._common_count = self._count
        zones = [word for zone in self._zones for word in (len(zone.instants), *zone.instants, *zone.offsets)]
        loads = np.array(sorted(ledger.loads.partial), np.uint64)
        ledger.tables.set_fields(
            feature_boundaries=features,
            boundary_rules=self._terms,
            zones=np.array(zones, np.int64),
            chain_boundaries=self._outlines,
            chain_boundary_count=len(self._outlines),
            partial_loads=loads,
            partial_load_count=len(loads),
        )

    def _zone_start(self, zone: ZoneTable) -> int:
        if zone not in self._zones:
            self._zones.append(zone)
            self._zone_starts.append(self._zone_starts[-1] + 1 + len(zone.instants) + len(zone.offsets))
        return self._zone_starts[self._zones.index(zone)]

    def _default_terms(self, feature_index: int) -> Iterator[tuple[int, TermRow]]:
        """Yield the versions of a feature's default allowance, each with its rule."""
        versions = self._ledger.versions.allowances(feature_index)
        ends = [*(since_ns for since_ns, _ in versions[1:]), TIME_END_NS]
        for (since_ns, record), end_ns in zip(versions, ends, strict=True):
            default = DefaultAllowance.of(record)
            if default.amount != NOTHING:
                zone = (
                    self._zone_start(record.zone) if len(versions) > 1 else self._feature_zones[feature_index]
                )
                yield default.rule, (_DEFAULT, since_ns, end_ns, (None, *EVERY).index(default.every), 0, zone)

    def _add(self, terms: list[TermRow]) -> tuple[int, int]:
        """Add terms, and return their range."""
        first, self._count = self._count, self._count + len(terms)
        if self._count > len(self._terms):
            self._terms = _with_room(self._terms, self._count)
            self._ledger.tables.set_fields(boundary_rules=self._terms)
        if terms:
            self._terms[first : self._count] = terms
        return first, self._count

    def _outline(self, first: int) -> None:
        ledger = self._ledger
        grants = ledger.tables.grants
        account, feature_index = grants["account"].item(first), grants["feature"].item(first)
        plans = ledger.plan_grants(account, feature_index).values()
        former = ledger.notes.of(account, feature_index, FormerTerms)
        is_whole = bool(
            account in self._irregular
            or ledger.loads.partial
            or (former and self._has_new_expiry(account, feature_index, former))
            or any(plan.earlier for plan in plans)
        )
        if is_whole:
            terms = self._all_terms(account, feature_index)
        else:  # the rows lack only the instants of the plans' steps, and of new amounts
            instants = [0, *(step[0] for plan in plans for step in plan.steps[1:])]
            instants += ledger.settled_instants(account, feature_index)
            terms = list(map(_instant, [*instants, *(one.until_ns for one in former)]))
        if any(plan.has_own_windows for plan in plans):
            windows, rows = (
                ledger.windows(account, feature_index),
                list(ledger.tables.chain(account, feature_index)),
            )
            until_ns = int(grants["window_start"][rows].max()) + 1  # the core has renewed the rows
            terms += [_instant(one) for plan in plans for one in windows.own_resets(plan, until_ns)]
        if first >= len(self._outlines):
            self._outlines = _with_room(self._outlines, first + 1)
            ledger.tables.set_fields(
                chain_boundaries=self._outlines, chain_boundary_count=len(self._outlines)
            )
        self._outlines[first] = *self._add(terms), is_whole
        self._outlined.append(first)

    def _has_new_expiry(self, account: int, feature_index: int, former: list[FormerTerms]) -> bool:
        """Return whether one of an account's grants has had another expiry."""
        tables = self._ledger.tables
        offsets, ends = tables.grants["offset"], tables.grants["expires_ns"]
        expiries = {offsets.item(row): ends.item(row) for row in tables.chain(account, feature_index)}
        return any(expiries.get(one.grant) != one.expires_ns for one in former)

    def _all_terms(self, account: int, feature_index: int) -> list[TermRow]:
        terms = AccountGrants(self._ledger, account, feature_index)
        found = list(map(_instant, terms.instants))
        for grant in terms.all:
            windows = [(_WINDOW, one.start_ns, one.end_ns, 0, 0, 0) for one in grant.counters]
            if grant.offset == DEFAULT_OFFSET:
                for rule, term in self._defaults[feature_index]:
                    found += [*windows, term] if rule == grant.rule else [term]
            else:
                for term in self._grant_terms(grant, account, feature_index):
                    found += [*windows, term]
        return found

    def _grant_terms(self, grant: ReplayGrant, account: int, feature_index: int) -> Iterator[TermRow]:
        """Yield the times in which a grant is in force."""
        anchor_ns = since_ns = grant.starts_ns
        if grant.plan is not None and grant.every % EVERY_PLAN == EVERY.index("year") + 1:
            months = self._ledger.billings.months_of(account)
            anchor_ns = GrantWindows(self._ledger.features[feature_index], months).years_from(grant.plan)
        for until_ns, terms in grant.terms:
            if since_ns < (end_ns := min(until_ns, terms.expires_ns)):
                yield _GRANT, since_ns, end_ns, grant.every, anchor_ns, self._feature_zones[feature_index]
            since_ns = max(since_ns, until_ns)
