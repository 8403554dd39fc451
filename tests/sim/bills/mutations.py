"""Deliberate defects of bills."""

from __future__ import annotations

from typing import Any, get_args

from msgspec.structs import replace

from tallymark_alerts.senders.runs.carriers.division import Division
from tallymark_alerts.senders.runs.carriers.usage_claims import UsageClaims
from tallymark_ingest.operations import join_credits, join_debts
from tallymark_protocol.messages import ChangeKind
from tallymark_query.bills import differences, joined_lines, reviews
from tallymark_query.roll_forwards import purchases
from tallymark_query.roll_forwards.months import Facts
from tallymark_query.roll_forwards.reader import RollForwardReader
from tallymark_store.calls.bills import histories
from tallymark_store.calls.bills.pages import BillsPage
from tallymark_store.calls.spend.ranges import Scope
from tallymark_store.corrections.metrics import AffectedMetrics
from tallymark_store.fold import fold
from tallymark_store.fold.billing import bills as fold_bills
from tallymark_store.fold.billing.bills import Bills
from tallymark_store.ledger.decisions import subscription_changes
from tallymark_store.ledger.decisions.subscription_changes import Schedule
from tallymark_store.ledger.reads.plan_usage import PlanUsage
from tallymark_store.ledger.recount import grant_order as offers
from tallymark_store.ledger.recount.account_grants import AccountGrants
from tallymark_store.ledger.recount.debt import DebtReplay
from tallymark_store.ledger.rules import proration
from tallymark_store.ledger.rules.draw_order import Tranche
from tallymark_store.ledger.rules.plan_grants import PlanGrant
from tallymark_store.ledger.rules.terms import Periods
from tallymark_store.ledger.rules.timelines import Derivation
from tallymark_store.partition import judged_state

from ..mutation import Mutation, Patch
from .simulation import ONLY_BILLS, OUTAGES, Options


def _forget_earlier_adjustments() -> list[Patch]:
    def due(bill: Any, *args: Any, **options: Any) -> Any:
        return differences.due_adjustments(replace(bill, adjustments=[]), *args, **options)

    return [(reviews, "due_adjustments", due)]


def _show_closed_bills_as_they_are_now() -> list[Patch]:
    original = BillsPage._read_bill

    async def bill(self: Any, account: int, layout: Any, *, keeps_empty: bool) -> Any:
        found = await original(self, account, layout, keeps_empty=keeps_empty)
        if found.state != "closed" or self._read.view:
            return found
        return replace(found, features=self._feature_lines(account, layout.features, keeps_empty=False)[1])

    return [(BillsPage, "_read_bill", bill)]


def _settle_nothing_by_closing() -> list[Patch]:
    original = Bills._apply_closed_page
    return [
        (
            Bills,
            "_apply_closed_page",
            lambda self, change, *more: original(self, replace(change, settled=[]), *more),
        )
    ]


def _keep_the_claim_of_a_refused_report() -> list[Patch]:
    async def reopen(*_: Any) -> None:
        pass

    return [(UsageClaims, "reopen", reopen)]


def _never_rebalance(module: Any) -> list[Patch]:
    async def rebalance(*_: Any, **__: Any) -> None:
        pass

    return [(module, "rebalance", rebalance)]


def _cap_only_the_newest_remainder() -> list[Patch]:
    original = PlanGrant.rollover_after

    def rollover_after(self: Any, window: Any, carried: Any, used: int, **options: Any) -> Any:
        older = [(months - 1, amount) for months, amount in carried if months > 1 and not used]
        return tuple(sorted([*older, *original(self, window, () if older else carried, used, **options)]))

    return [(PlanGrant, "rollover_after", rollover_after)]


def _drop_rollover_on_a_change() -> list[Patch]:
    original = PlanGrant.amount_at

    def amount_at(self: Any, time_ns: int, start_ns: int, carried: Any) -> int:
        return original(self, time_ns, start_ns, () if self.step_at(time_ns)[0] > start_ns else carried)

    return [(PlanGrant, "amount_at", amount_at)]


def _migrate_with_each_change() -> list[Patch]:
    original = Schedule.subscribe

    def subscribe(self: Any, call: Any, record: Any, overrides: Any) -> Any:
        return original(self, replace(call, version=record.plan.version), record, overrides)

    return [(Schedule, "subscribe", subscribe)]


def _withdraw_all_with_a_seat() -> list[Patch]:
    original = Schedule.update

    def update(*args: Any) -> Any:
        withdrawal, *facts = original(*args)
        return [replace(withdrawal, kinds=get_args(ChangeKind), only_waiting=False), *facts]

    return [(Schedule, "update", update)]


def _pay_for_a_trial() -> list[Patch]:
    original = Derivation._trial_phase

    def trial_phase(*args: Any) -> Any:
        return replace(original(*args), trial_starts_ns=0, suspended=None)

    return [(Derivation, "_trial_phase", trial_phase)]


def _refill_with_each_anchor() -> list[Patch]:
    original = Periods._first_period_of_cycle
    return [
        (
            Periods,
            "_first_period_of_cycle",
            lambda self, cycle, rule: original(self, cycle._replace(restarts=True), rule),
        )
    ]


def _draw_without_counting_rollover() -> list[Patch]:
    def tranches_of(plan: Any, window: Any, carried: Any, time_ns: int, _: Any) -> Any:
        return [
            Tranche(min(window.end_ns, plan.expires_ns), plan.amount_at(time_ns, window.start_ns, carried))
        ]

    return [(offers, "tranches_of", tranches_of)]


def _recount_without_priorities() -> list[Patch]:
    original = offers.GrantOrder.rank
    return [(offers.GrantOrder, "rank", lambda *args: original(*args)._replace(priority=0))]


_SMALL = Options(count=3, faults=False, debt=False, **ONLY_BILLS)
_PLANS = Options(count=4, faults=False, debt=False, metrics=("sum",), **ONLY_BILLS)
_TRIALS = Options(count=5, faults=False, sender=False, trials=True, metrics=("sum",), **ONLY_BILLS)
_GRANTS = Options(
    count=4, faults=False, debt=False, sender=False, plans=False, metrics=("sum",), **ONLY_BILLS
)
_DEBT = Options(
    count=3, rounds=5, steps=12, faults=False, sender=False, plans=False, metrics=("sum",), **ONLY_BILLS
)
_BALANCES = Options(count=4, rounds=4, faults=False, sender=False, metrics=("sum",))
_CREDITS = Options(
    count=4, rounds=4, stores=1, faults=False, sender=False, plans=False, spend=False, metrics=("sum",)
)
_PRIORITIES = Options(count=3, rounds=4, steps=10, faults=False, sender=False, plans=False, metrics=("sum",))

ALL = [
    Mutation(
        "overlook_late_events", "BILL-3", _SMALL, lambda: [(fold, "flag_late_events", lambda *_, **__: None)]
    ),
    Mutation("overlook_loads", "BILL-3", _SMALL, lambda: [(fold, "flag_load_switch", lambda *_: None)]),
    Mutation("forget_earlier_adjustments", "BILL-3", _SMALL, _forget_earlier_adjustments),
    Mutation("change_closed_bills", "BILL-2", _SMALL, _show_closed_bills_as_they_are_now),
    Mutation("settle_nothing_by_closing", "BILL-4", _SMALL, _settle_nothing_by_closing),
    Mutation(
        "bill_what_a_sender_reports", "BILL-11", _SMALL, lambda: [(Division, "_move_claims", lambda _: None)]
    ),
    Mutation("keep_the_claim_of_a_refused_report", "BILL-11", OUTAGES, _keep_the_claim_of_a_refused_report),
    Mutation(
        "report_what_a_bill_has_carried",
        "BILL-11",
        OUTAGES,
        lambda: [(Division, "_add_carried", lambda *_: None)],
    ),
    Mutation("keep_moved_credits", "BILL-6", _GRANTS, lambda: _never_rebalance(join_credits)),
    Mutation("keep_moved_debt", "BILL-", _DEBT, lambda: _never_rebalance(join_debts)),
    Mutation("shed_debt_with_its_month", "BILL-", _DEBT, lambda: [(DebtReplay, "to_save", lambda *_: None)]),
    Mutation("pay_debt_by_refunded_credits", "BILL-", _DEBT, lambda: [(DebtReplay, "_reopen", lambda *_: 0)]),
    Mutation(
        "leave_overage_unjoined",
        "BILL-1",
        _SMALL,
        lambda: [(joined_lines.JoinedLines, "feature", lambda _, _bill, line, _others: line)],
    ),
    Mutation(
        "leave_backfills_uncorrected",
        "BILL-",
        _SMALL,
        lambda: [(AffectedMetrics, "backfill_slots", lambda *_: [])],
    ),
    Mutation("cap_only_the_newest_remainder", "BILL-", _PLANS, _cap_only_the_newest_remainder),
    Mutation("drop_rollover_on_a_change", "BILL-", _PLANS, _drop_rollover_on_a_change),
    Mutation("migrate_with_each_change", "BILL-", _PLANS, _migrate_with_each_change),
    Mutation(
        "forget_the_months_usage",
        "BILL-",
        _PLANS,
        lambda: [(AccountGrants, "_inherited_usage", lambda *_: 0)],
    ),
    Mutation("downgrade_at_once", "BILL-", _PLANS, lambda: [(Schedule, "_is_downgrade", lambda *_: False)]),
    Mutation(
        "forget_early_arrivals",
        "BILL-",
        _PLANS,
        lambda: [(subscription_changes, "_repeats_last_call", lambda *_: True)],
    ),
    Mutation("withdraw_all_with_a_seat", "BILL-", _PLANS, _withdraw_all_with_a_seat),
    Mutation(
        "end_years_with_the_month", "BILL-", _PLANS, lambda: [(Derivation, "_is_yearly", lambda *_: False)]
    ),
    Mutation(
        "take_upgrades_for_new_terms",
        "BILL-",
        _PLANS,
        lambda: [(proration, "_rest_of_period", lambda *_: None)],
    ),
    Mutation(
        "renew_a_trials_overage", "BILL-6", _TRIALS, lambda: [(AccountGrants, "trial_overage", lambda *_: 0)]
    ),
    Mutation("age_a_year_by_a_month", "BILL-", _BALANCES, lambda: [(PlanGrant, "window_months", 1)]),
    Mutation(
        "leave_spend_unjoined",
        "BILL-8",
        _BALANCES,
        lambda: [(Scope, "_payer", lambda _, _found, account, _ns: account)],
    ),
    Mutation(
        "open_without_the_last_closing",
        "BILL-9",
        _BALANCES,
        lambda: [(histories, "between", lambda replayed, *_: replayed)],
    ),
    Mutation("correct_no_final_month", "BILL-10", _CREDITS, lambda: [(Facts, "corrections", lambda *_: [])]),
    Mutation(
        "lose_sight_of_moved_credits",
        "BILL-10",
        _CREDITS,
        lambda: [(RollForwardReader, "_successors", lambda *_: [])],
    ),
    Mutation(
        "count_credits_at_face_value",
        "BILL-10",
        _CREDITS,
        lambda: [(purchases, "_price_of", lambda grant, most, _: (most, most, grant.currency or ""))],
    ),
    Mutation(
        "store_no_final_month", "BILL-10", _CREDITS, lambda: [(fold_bills, "add_records", lambda *_: None)]
    ),
    Mutation(
        "leave_erased_accounts_unsettled",
        "BILL-",
        _CREDITS,
        lambda: [(judged_state, "settle_accounts", lambda *_: None)],
    ),
    Mutation("recount_without_priorities", "BILL-", _PRIORITIES, _recount_without_priorities),
    Mutation("pay_for_a_trial", "BILL-", _PLANS, _pay_for_a_trial),
    Mutation(
        "refill_after_a_pause",
        "BILL-",
        _PLANS,
        lambda: [(AccountGrants, "_carry_over_suspended", lambda *_: None)],
    ),
    Mutation(
        "keep_shed_balances_under_new_terms",
        "BILL-",
        _PLANS,
        lambda: [(AccountGrants, "digest_before", lambda *_: b"")],
    ),
    Mutation("refill_with_each_anchor", "BILL-", _PLANS, _refill_with_each_anchor),
    Mutation("draw_without_counting_rollover", "BILL-", _PLANS, _draw_without_counting_rollover),
    Mutation(
        "put_overage_on_the_first_line",
        "BILL-7",
        _PLANS,
        lambda: [(PlanUsage, "_line_for_overage", lambda *_: 0)],
    ),
]
