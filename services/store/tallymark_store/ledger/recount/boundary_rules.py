"""Computes the boundary rules by which the core finds the interval of a late event (`intervals.c`).

A **boundary rule** divides event time into the intervals of usage rows: it is a single instant, or a grant
with its windows. The rows of grants show only the current state, so the core needs rules for the past. Each
feature has rules for the versions of its default allowance. A chain needs rules of its own if a plan or a
grant has changed, if its windows don't follow the calendar, or if a load counts only in some periods.
"""

from __future__ import annotations

from collections.abc import Iterator
from itertools import zip_longest

import numpy as np

from tallymark_core.layouts import FeatureBoundaries
from tallymark_protocol.definitions.features import EVERY_PLAN
from tallymark_protocol.periods.zones import TIME_END_NS, ZoneTable
from tallymark_store.ledger.grants.windows import NOTHING, DefaultAllowance, GrantWindows
from tallymark_store.ledger.notes import AmountBackdated, FormerTerms
from tallymark_store.ledger.recount.account_grants import AccountGrants
from tallymark_store.ledger.recount.replay_state import ReplayGrant
from tallymark_store.ledger.rules.plan_grants import EVERY_CODES
from tallymark_store.ledger.state import LedgerState
from tallymark_store.ledger.storage.boundary_tables import RuleRow
from tallymark_store.ledger.storage.tables import DEFAULT_OFFSET, Tables

_INSTANT, _WINDOW, _GRANT, _DEFAULT = range(4)  # the kinds of boundary rules, as in the core's header


def supply_boundary_rules(ledger: LedgerState, first: int) -> None:
    """Give the core the boundary rules that it asked for: those of the features first, then those of a chain.

    `first` is the row of the chain's first grant.
    """
    boundaries = ledger.boundary_tables
    if boundaries.is_active:
        _store_chain_rules(ledger, first)
        return
    sources = ledger.tables, ledger.versions, ledger.opening_balances, ledger.notes, ledger.loads
    if any(one is not other for one, other in zip_longest(sources, boundaries.sources)):
        boundaries.sources, boundaries.kept_count = sources, 0
        _store_feature_rules(ledger)
        boundaries.irregular_accounts = set(ledger.opening_balances.grants["account"].tolist())
        _store_irregular_accounts(ledger)
    elif boundaries.kept_count < len(ledger.notes.kept_accounts):
        _store_irregular_accounts(ledger)
    boundaries.activate(ledger.tables)


def _instant_rule(time_ns: int) -> RuleRow:
    return _INSTANT, time_ns, time_ns, 0, 0, 0


def _store_irregular_accounts(ledger: LedgerState) -> None:
    boundaries, kept = ledger.boundary_tables, ledger.notes.kept_accounts
    boundaries.irregular_accounts.update(kept[boundaries.kept_count :])
    boundaries.kept_count = len(kept)
    accounts = np.sort(np.fromiter(boundaries.irregular_accounts, np.uint64))
    ledger.tables.set_fields(irregular_accounts=accounts, irregular_account_count=len(accounts))


def _store_feature_rules(ledger: LedgerState) -> None:
    boundaries = ledger.boundary_tables
    features = np.zeros((len(ledger.features), FeatureBoundaries.WORDS), np.int64)
    rules: list[RuleRow] = []
    zones: list[ZoneTable] = []
    for feature_index, start in ledger.versions.recount_starts.items():
        boundaries.feature_zones[feature_index] = zone = _add_zone(zones, ledger.features[feature_index].zone)
        boundaries.default_rules[feature_index] = defaults = list(
            _default_allowance_rules(ledger, feature_index, zones)
        )
        instants = [since_ns for since_ns, _ in ledger.versions.default_allowance_history(feature_index)[1:]]
        instants += ledger.versions.debt_switches.get(feature_index, ())
        if start.has_opening_balance:
            instants.append(start.append_ns)
        if 0 < ledger.terms_ns < TIME_END_NS:
            instants.append(ledger.terms_ns)
        first = len(rules)
        rules += [*map(_instant_rule, instants), *(rule for _, rule in defaults)]
        features[feature_index] = first, len(rules), zone, start.applies_ns()
    boundaries.put_feature_rules(ledger.tables, rules)
    words = [word for zone in zones for word in (len(zone.instants), *zone.instants, *zone.offsets)]
    loads = np.array(sorted(ledger.loads.partial), np.uint64)
    ledger.tables.set_fields(
        feature_boundaries=features,
        zones=np.array(words, np.int64),
        partial_loads=loads,
        partial_load_count=len(loads),
    )


def _add_zone(zones: list[ZoneTable], zone: ZoneTable) -> int:
    """Add a time zone to a list unless it is there, and return where it starts in the core's `zones`."""
    if zone not in zones:
        zones.append(zone)
    return sum(1 + len(one.instants) + len(one.offsets) for one in zones[: zones.index(zone)])


def _default_allowance_rules(
    ledger: LedgerState, feature_index: int, zones: list[ZoneTable]
) -> Iterator[tuple[int, RuleRow]]:
    """Yield `DefaultAllowance.rule` and a boundary rule for each version of a feature's default allowance."""
    versions = ledger.versions.default_allowance_history(feature_index)
    ends = [*(since_ns for since_ns, _ in versions[1:]), TIME_END_NS]
    for (since_ns, record), end_ns in zip(versions, ends, strict=True):
        default = DefaultAllowance.of(record)
        if default.amount != NOTHING:
            zone = _add_zone(zones, record.zone if len(versions) > 1 else ledger.features[feature_index].zone)
            yield default.rule, (_DEFAULT, since_ns, end_ns, EVERY_CODES[default.every], 0, zone)


def _store_chain_rules(ledger: LedgerState, first: int) -> None:
    tables = ledger.tables
    account, feature_index = tables.grants["account"].item(first), tables.grants["feature"].item(first)
    plans = ledger.plan_grants(account, feature_index).values()
    former = ledger.notes.of(account, feature_index, FormerTerms)
    is_whole = bool(
        account in ledger.boundary_tables.irregular_accounts
        or ledger.loads.partial
        or (former and _any_expiry_changed(tables, account, feature_index, former))
        or any(plan.earlier for plan in plans)
    )
    if is_whole:
        rules = _complete_chain_rules(ledger, account, feature_index)
    else:  # the core reads the grants' rows itself; add only changes of amounts, settlements and moves
        instants = [0, *(step.start_ns for plan in plans for step in plan.steps[1:])]
        instants += ledger.late_settlement_bounds(account, feature_index)
        instants += [one.time_ns for one in ledger.notes.debt_moves(account, feature_index).values()]
        instants += [one.since_ns for one in ledger.notes.of(account, feature_index, AmountBackdated)]
        rules = list(map(_instant_rule, [*instants, *(one.until_ns for one in former)]))
    if any(plan.has_own_windows for plan in plans):
        windows, rows = ledger.windows(account, feature_index), list(tables.chain(account, feature_index))
        until_ns = int(tables.grants["window_start"][rows].max()) + 1  # the rows hold the current windows
        rules += [
            _instant_rule(one) for plan in plans for one in windows.anchored_reset_times(plan, until_ns)
        ]
    ledger.boundary_tables.put_chain_rules(tables, first, rules, is_whole=is_whole)


def _any_expiry_changed(tables: Tables, account: int, feature_index: int, former: list[FormerTerms]) -> bool:
    """Return whether the expiry of any of an account's grants has been changed."""
    offsets, ends = tables.grants["offset"], tables.grants["expires_ns"]
    expiries = {offsets.item(row): ends.item(row) for row in tables.chain(account, feature_index)}
    return any(expiries.get(one.grant) != one.expires_ns for one in former)


def _complete_chain_rules(ledger: LedgerState, account: int, feature_index: int) -> list[RuleRow]:
    """Return rules that describe a chain completely, without its rows or the rules of its feature."""
    grants = AccountGrants(ledger, account, feature_index)
    found = list(map(_instant_rule, grants.instants))
    for grant in grants.all:
        windows = [(_WINDOW, one.start_ns, one.end_ns, 0, 0, 0) for one in grant.counters]
        if grant.offset == DEFAULT_OFFSET:
            for reset_rule, rule in ledger.boundary_tables.default_rules[feature_index]:
                found += [*windows, rule] if reset_rule == grant.rule else [rule]
        else:
            for rule in _grant_rules(ledger, grant, account, feature_index):
                found += [*windows, rule]
    return found


def _grant_rules(
    ledger: LedgerState, grant: ReplayGrant, account: int, feature_index: int
) -> Iterator[RuleRow]:
    """Yield a rule for each range of time in which a grant was in force."""
    anchor_ns = since_ns = grant.starts_ns
    zone = ledger.boundary_tables.feature_zones[feature_index]
    if grant.plan is not None and grant.every % EVERY_PLAN == EVERY_CODES["year"]:
        months = ledger.billings.months_of(account)
        anchor_ns = GrantWindows(ledger.features[feature_index], months).yearly_anchor_ns(grant.plan)
    for until_ns, terms in grant.terms:
        if since_ns < (end_ns := min(until_ns, terms.expires_ns)):
            yield _GRANT, since_ns, end_ns, grant.every, anchor_ns, zone
        since_ns = max(since_ns, until_ns)
