"""The data of a ledger, and the lookups in it that need no replay."""

from __future__ import annotations

from collections.abc import Callable, Iterator, Sequence
from functools import partial

import numpy as np
import numpy.typing as npt

from tallymark_core.layouts import Feature, LedgerCounters
from tallymark_core.library import core
from tallymark_protocol.definitions.features import (
    EVERY_ADDED,
    EVERY_DEFAULT,
    EVERY_PLAN,
    UNLIMITED,
    FeatureRecord,
    replaces_default,
)
from tallymark_protocol.periods.boundaries import Period, month_of
from tallymark_protocol.periods.zones import TIME_END_NS
from tallymark_store.fold import SchemaTable
from tallymark_store.fold.metrics.billing_days import BillingDays
from tallymark_store.fold.reads.cell_stats import aggregation
from tallymark_store.fold.rules import NEVER
from tallymark_store.ledger.caps.counter import Caps
from tallymark_store.ledger.caps.legacy_budgets import BudgetUpgrade
from tallymark_store.ledger.caps.sources import AccountCaps
from tallymark_store.ledger.features.draw_tables import MetricDraw
from tallymark_store.ledger.features.feature_rows import FeatureRows
from tallymark_store.ledger.features.metric_uses import (
    FeatureMetrics,
    Loads,
    PayloadEffects,
    load_slots_of_metric,
)
from tallymark_store.ledger.features.versions import OWN_EVENTS, RecountStart, UsageSlot, Versions
from tallymark_store.ledger.grants.grant_events import GrantEvents, read_grants
from tallymark_store.ledger.grants.windows import AccountPlans, DefaultAllowance, GrantWindows, InheritedUsage
from tallymark_store.ledger.notes import LateSettlement, Notes
from tallymark_store.ledger.records import BackdatedRates
from tallymark_store.ledger.rules.phases import has_proration
from tallymark_store.ledger.rules.plan_grants import Included, PlanGrant, grants_of
from tallymark_store.ledger.rules.prorated_grants import ProrationContext, prorated_grants
from tallymark_store.ledger.storage.arrays import Bytes, Ints
from tallymark_store.ledger.storage.boundary_tables import BoundaryTables
from tallymark_store.ledger.storage.legacy_opening_balances import OpeningBalances
from tallymark_store.ledger.storage.marks import UNMARKED, GrantMarks
from tallymark_store.ledger.storage.payments import GrantPayments
from tallymark_store.ledger.storage.pending_events import PendingEvents
from tallymark_store.ledger.storage.recharges import Recharges
from tallymark_store.ledger.storage.reservations import Reservations
from tallymark_store.ledger.storage.starting_points import ShedSummaries
from tallymark_store.ledger.storage.subscriptions import Subscriptions
from tallymark_store.ledger.storage.tables import Rows, Tables, read_month
from tallymark_store.ledger.storage.usage_rows import usage_rows


class LedgerState:
    """The data of one replica's ledger. The modules in `updates` change it, and those in `recount` read it.

    Args:
        salt: the process's seed for hash tables.

    Attributes:
        features: the latest record of each feature, by feature index. A deleted feature keeps its index.
        feature_log: each FEATURE record, with its offset.
        feature_times: by offset, the append time of each FEATURE record from rules version 12 on.
        recount_starts: by the uid of each recounted feature, the record from which on it is recounted.
        backdated_rates: by the offset of its record, each backdating of rates.
        versions: the rates and default allowances of the features, by event time.
        opening_balances: the balances from which recounts start, for features that are older than recounts.
        notes: the history that recounts need besides the rows.
        marks: which grants are paid, and their labels.
        payments: the prices of grants, and what went back of them.
        recharges: the accounts' rules for recharges, and their open recharges.
        shed: the starting points of the chains whose ended months were shed to month records.
        urgent_recounts: an ordered set of the chains that the leader recounts right after the last record.
        reservations: the accounts' reservations.
        billings: the accounts' billing days.
        subscriptions: the accounts' subscriptions, and the plans that they refer to.
        account_caps: the caps that were set for single accounts.
        caps: judges and counts usage by caps; None until a feature has had a cap.
        tables: the rows of grants, months, usage and pending events. Unset until there is a feature.
        pending_events: tracks which pending events the leader has written. Unset until there is a feature.
        needs_alert_check: whether accounts may have been checked only against thresholds that have since
            changed. The leader clears it.
        terms_ns: when rules version 13 began, as in `LogRules`; NEVER before that version.
        feature_rows: the features as the core reads them.
        metrics: which metrics draw on features, as of the last `sync_metrics`.
        boundary_tables: the boundary rules by which the core finds the usage rows of late events.
    """

    def __init__(self, salt: int = 0) -> None:
        self.features: list[FeatureRecord] = []
        self.feature_log: list[tuple[int, FeatureRecord]] = []
        self.feature_times: dict[int, int] = {}
        self.recount_starts: dict[int, RecountStart] = {}
        self.backdated_rates: dict[int, BackdatedRates] = {}
        self.versions = Versions()
        self.opening_balances = OpeningBalances()
        self.notes = Notes()
        self.marks = GrantMarks()
        self.payments = GrantPayments()
        self.recharges = Recharges()
        self.shed = ShedSummaries()
        self.urgent_recounts: dict[tuple[int, int], None] = {}
        self.reservations = Reservations()
        self.billings = BillingDays(salt)
        self.subscriptions = Subscriptions()
        self.account_caps = AccountCaps()
        self.caps: Caps | None = None
        self.tables: Tables
        self.pending_events: PendingEvents
        self.needs_alert_check = False
        self.terms_ns = NEVER
        self.prorates_by_windows = False  # whether the log has reached rules version 14
        self.exact_proration_ns = NEVER  # as in `ProrationContext`
        self.sheds_shortened_months = False  # whether the log has reached rules version 15
        self.derives_billings = False  # whether the log has reached rules version 15
        self.has_long_cap_windows = False  # whether the log has reached rules version 15
        self._salt = salt
        self._has_v13_rules = False  # whether the log has reached rules version 13
        self._budget_upgrade: BudgetUpgrade | None = None  # None before rules version 14
        self._feature_indexes: dict[int, int] = {}  # by uid
        self.feature_rows = FeatureRows([], self.versions, NEVER)
        self.metrics = FeatureMetrics()
        self.boundary_tables = BoundaryTables()

    @property
    def histories_ns(self) -> int:
        """After this instant, closings store histories, and calendar months end usage rows (ADR 70).

        It is the start of rules version 14: NEVER before that version, and 0 if the log had no bills by then.
        """
        return NEVER if self._budget_upgrade is None else self._budget_upgrade.append_ns

    @property
    def first_feature_offset(self) -> int:
        """The offset of the first FEATURE record. Only later events draw on features."""
        return self.feature_log[0][0]

    # ------------------------------------------------------------ features

    def feature_index_of(self, uid: int) -> int:
        """Return the index of the feature with a uid; -1 if the partition has no such feature."""
        return self._feature_indexes.get(uid, -1)

    def is_recounted(self, feature_index: int) -> bool:
        """Return whether the ledger keeps usage rows for a feature, and recounts it. False for index -1."""
        return feature_index in self.versions.recount_starts

    def _refresh_caps(self) -> None:
        """Find the features for which any account may have a cap, and invalidate all accounts' rules."""
        uids = {
            one.uid for one in self.features if one.feature.caps or (one.plan and one.plan.allowance.caps)
        }
        uids |= {
            uid for caps in self.account_caps.by_account.values() for uid in caps
        } | self.subscriptions.capped
        if uids and self.caps is None and self.feature_log:
            self.caps = Caps(self.tables, self.subscriptions, self.billings, self.account_caps, self._salt)
        if self.caps is not None:
            self.caps.switch_features(
                self.features,
                uids,
                self._budget_upgrade,
                has_v13_rules=self._has_v13_rules,
                looks_ahead=self.has_long_cap_windows,
            )

    def restore_counts(self, counts: Rows, texts: Bytes) -> None:
        """Load the counts of caps from a checkpoint. They may belong to caps that have been removed."""
        self.caps = Caps(self.tables, self.subscriptions, self.billings, self.account_caps, self._salt)
        self.caps.counts.fill(counts, texts)
        self._refresh_caps()

    def invalidate_account_caps(self, account: int, uids: set[int]) -> None:
        """Invalidate an account's cap rules after a change.

        `uids` are the features that may now have caps.
        """
        feature_indexes = {
            feature_index
            for feature_index in map(self.feature_index_of, uids)
            if feature_index >= 0
            and self.features[feature_index].tracking_uids
            and not self.features[feature_index].deleted
        }
        if not feature_indexes <= (frozenset() if self.caps is None else self.caps.feature_indexes):
            self._refresh_caps()
        if self.caps is not None:
            self.caps.invalidate_rules(account, self.caps.feature_indexes)

    def move_to(self, now_ns: int) -> None:
        """Set the features' default windows and calendar months to those that contain `now_ns`."""
        self.feature_rows.move_to(now_ns)

    def count_reservations(self, account: int, feature_index: int, now_ns: int) -> bool:
        """Count an account's active reservations towards its caps, until `Caps.undo_tentative_counts`.

        Return whether the account has any.
        """
        assert self.caps is not None, "the feature has caps"
        running = [one for one in self.reservations.open(account, feature_index, now_ns) if one.amount]
        for one in running:
            self.caps.judge(
                account,
                feature_index,
                one.amount,
                0,
                now_ns,
                now_ns,
                one.properties,
                checks=False,
                counts=True,
            )
        return bool(running)

    @property
    def loads(self) -> Loads:
        """The state of the loads, as of the last `sync_metrics`."""
        return self.metrics.loads

    def unmeasured_ns(self, feature_index: int) -> int:
        """Return when a feature was created, if its metrics are older and may have earlier events; else 0.

        Usage rows lack such events until they are measured. The value is as of the last `sync_metrics`.
        """
        return int(self.feature_rows.array[feature_index, Feature.UNMEASURED_NS])

    def payload_effects(self, schemas: SchemaTable, slots: Ints) -> PayloadEffects:
        """Return which kinds of ledger changes a payload with the metrics in `slots` can cause."""
        self.sync_metrics(schemas)
        return self.metrics.payload_effects(schemas, slots)

    def has_grants(self, schemas: SchemaTable, slots: Ints) -> bool:
        """Return whether any of a payload's metrics holds the grants of a feature."""
        return bool(self.features) and self.payload_effects(schemas, slots).has_grants

    # ------------------------------------------------------------ metrics

    def sync_metrics(self, schemas: SchemaTable) -> bool:
        """Bring `metrics` and the core's rates up to date with `schemas`.

        Return whether there is a feature.
        """
        if self.features and self.metrics.schema_changes != schemas.changes:
            self.metrics.rebuild(
                self.features, [record for _, record in self.feature_log], self.versions, schemas
            )
            self.tables.set_fields(**self.metrics.draw_tables._asdict())
            # By feature index, the offsets at which its metrics and their loads were defined.
            offsets: dict[int, list[int]] = {}
            for slot, usage in self.usage_slots(schemas).items():
                for rate in self.versions.rates[usage.metric_uid]:
                    offsets.setdefault(rate.feature_index, []).append(schemas.offsets_of(slot)[0])
            for feature_index, recount_start in self.versions.recount_starts.items():
                has_earlier = not recount_start.has_opening_balance and any(
                    offset < recount_start.offset for offset in offsets.get(feature_index, ())
                )
                self.feature_rows.array[feature_index, Feature.UNMEASURED_NS] = (
                    recount_start.append_ns if has_earlier else 0
                )
        return bool(self.features)

    def usage_slots(self, schemas: SchemaTable, feature_index: int | None = None) -> dict[int, UsageSlot]:
        """Return by slot the metrics and loads that ever drew on one recounted feature, or on any if None."""
        found = {}
        for uid, rates in self.versions.rates.items():
            if (
                any(feature_index in {None, rate.feature_index} for rate in rates)
                and (slot := schemas.slot_of_uid(uid)) >= 0
            ):
                found[slot] = own = UsageSlot(uid, OWN_EVENTS, aggregation(schemas, slot).has_values)
                found |= {load: own._replace(source=load + 1) for load in load_slots_of_metric(schemas, slot)}
        return found

    def has_featureless_metric(self, schemas: SchemaTable, slots: Ints) -> bool:
        """Return whether a payload has a metric that neither draws on a known feature nor holds grants."""
        return not self.features or not self.payload_effects(schemas, slots).is_complete

    def current_draw(self, slot: int) -> MetricDraw | None:
        """Return how a metric's events draw on a feature; None if they don't."""
        return self.metrics.drawing.get(slot)

    def draw_at(self, slot: int, time_ns: int) -> MetricDraw:
        """Return a metric's `MetricDraw`, with its rate at `time_ns` if it drew on the same feature then."""
        present = self.metrics.drawing[slot]
        _, feature_index, draw = next(
            rate for rate in reversed(self.metrics.draws[slot].rates) if rate[0] <= max(time_ns, 0)
        )
        return (
            present._replace(draw=draw)
            if feature_index == present.feature_index and draw is not None
            else present
        )

    def feature_of_grants_metric(self, slot: int) -> int:
        """Return the index of the feature whose grants a metric holds; -1 for any other metric."""
        return self.metrics.grant_metrics.get(slot, -1)

    # ------------------------------------------------------------ the chain of one account and feature

    def windows(
        self,
        account: int,
        feature_index: int,
        inherited: Callable[[PlanGrant], InheritedUsage] | None = None,
        trial_overage: Callable[[PlanGrant, int], int] | None = None,
    ) -> GrantWindows:
        """Return the calculator for the windows of an account's grants of a feature.

        It can renew the row of a plan grant only if it has `inherited` and `trial_overage`, as in
        `AccountPlans`. `replay.windows_with_replay` supplies them by a replay.
        """
        plans = None
        if inherited is not None and trial_overage is not None and self.subscriptions.of(account):
            plans = AccountPlans(
                lambda key: self.plan_grants(account, feature_index)[key],
                partial(self.notes.carried, account, feature_index),
                inherited,
                trial_overage,
            )
        return GrantWindows(
            self.features[feature_index],
            self.billings.months_of(account),
            plans,
            terms_ns=self.terms_ns,
            credits_ns=self.exact_proration_ns,
        )

    def may_inherit(self, account: int, feature_index: int, plan: PlanGrant) -> bool:
        """Return whether a replay is needed to find what the first window of a plan grant inherits."""
        return self.has_usage(account, feature_index) or (
            plan.resumes_rollover and feature_index in self.versions.recount_starts
        )

    def has_usage(self, account: int, feature_index: int) -> bool:
        """Return whether a recount of an account may find usage. The account must have a chain."""
        recount_start = self.versions.recount_starts.get(feature_index)
        first = core.first_grant(self.tables.native, account, feature_index)
        return recount_start is not None and (
            recount_start.has_opening_balance
            or bool(self.tables.side_row(first)["usage"])
            or self.shed.of(account, feature_index).last_ns >= 0
        )

    def late_settlement_bounds(self, account: int, feature_index: int) -> list[int]:
        """Return the start and end of the one-nanosecond interval of each `LateSettlement` note's usage."""
        instants = [one.used_ns for one in self.notes.of(account, feature_index, LateSettlement)]
        return [
            one + after
            for one in (*self.shed.of(account, feature_index).settled, *instants)
            for after in (0, 1)
        ]

    def may_have_debt(self, feature_index: int) -> bool:
        """Return False if no account of the partition has ever had debt of a feature."""
        return feature_index in self.versions.debt_switches or feature_index in self.notes.debt_move_accounts

    def plan_grants(self, account: int, feature_index: int) -> dict[int, PlanGrant]:
        """Return an account's plan grants of a feature, by key."""
        timelines, plans, record = (
            self.subscriptions.of(account),
            self.subscriptions.plans,
            self.features[feature_index],
        )
        found = grants_of(timelines, plans, record.uid, self.terms_ns)
        for group, timeline in timelines.items():
            if has_proration(timeline):
                context = ProrationContext(
                    plans,
                    record.uid,
                    bool(record.feature.draws),
                    self.windows(account, feature_index).plan_window,
                    (self.billings.months_of(account).billings, record.zone),
                    partial(self._default_before, account, feature_index, [*found.values()]),
                    self.exact_proration_ns,
                )
                found |= prorated_grants(
                    [one for one in found.values() if one.group == group], timeline, context
                )
        return found

    def _default_before(
        self, account: int, feature_index: int, plans: list[PlanGrant], time_ns: int
    ) -> Included | None:
        """Return the default allowance at `time_ns`, unless a plan or a grant had replaced it just before."""
        if not self.is_recounted(feature_index) or any(
            replaces_default(one.every) and one.starts_ns < time_ns <= one.expires_ns for one in plans
        ):
            return None
        former = [one for one in self.notes.former_terms(account, feature_index) if time_ns <= one.until_ns]
        rows = self.tables.grants[[*self.tables.chain(account, feature_index)]]
        for starts_ns, expires_ns, offset, every in rows[
            ["starts_ns", "expires_ns", "offset", "every"]
        ].tolist():
            if every == EVERY_DEFAULT or every & EVERY_PLAN or not replaces_default(every):
                continue
            if (
                starts_ns
                < time_ns
                <= next((one.expires_ns for one in former if one.grant == offset), expires_ns)
            ):
                return None
        return DefaultAllowance.of(self.versions.allowance_at(feature_index, time_ns)).included

    def month_of(self, account: int, feature_index: int, time_ns: int) -> Period:
        """Return an account's billing month that contains `time_ns`.

        Before the account's first billing day, that is the calendar month in the feature's time zone.
        """
        return self.billings.months_of(account).month_at(
            time_ns, partial(month_of, zone=self.features[feature_index].zone)
        )

    def months_of(self, first: int) -> Iterator[tuple[int, int, int, int, int, int, int]]:
        """Yield a chain's months from the tables, as `Month` tuples.

        `first` is the row of its first grant.
        """
        for row in self.tables.month_row_numbers(first):
            month = read_month(self.tables.months[row])
            if month[0] < month[1]:  # a month that a new billing day has replaced has an empty range
                yield month

    @property
    def has_work(self) -> bool:
        """Whether the leader may have pending events or recounts to write. The ledger must have a feature."""
        return bool(self.pending_events or self.tables.counters.item(LedgerCounters.HAS_STALE))

    def is_stale(self, account: int, feature_index: int) -> bool:
        """Return whether an account's feature needs a recount."""
        first = core.first_grant(self.tables.native, account, feature_index)
        return (
            first >= 0
            and feature_index in self.versions.recount_starts
            and bool(self.tables.side_row(first)["is_stale"])
        )

    def stale_chains(self) -> list[tuple[int, int]]:
        """Return the account and the feature index of each chain that needs a recount."""
        if not self.features or not self.tables.counters[LedgerCounters.HAS_STALE]:
            return []
        grants = self.tables.grants[np.flatnonzero(self.tables.side_row_field("is_stale"))]
        grants = grants[np.isin(grants["feature"], list(self.versions.recount_starts))]
        self.tables.counters[LedgerCounters.HAS_STALE] = len(grants) > 0
        return list(zip(grants["account"].tolist(), grants["feature"].tolist(), strict=True))

    def stale_chains_of(self, accounts: Sequence[int]) -> list[tuple[int, int]]:
        """Return those of `stale_chains` that belong to some accounts."""
        if not self.features or not self.tables.counters[LedgerCounters.HAS_STALE]:
            return []
        if len(accounts) == 1:
            return [
                (accounts[0], index)
                for index in range(len(self.features))
                if self.is_stale(accounts[0], index)
            ]
        wanted = set(accounts)
        return sorted(chain for chain in self.stale_chains() if chain[0] in wanted)

    def measured_ns(self, account: int, feature_index: int) -> int:
        """Return the earliest event time for which a chain's usage rows have events older than the feature.

        Such events are added when a recount measures them. The result is 0 if the rows include none.
        """
        first = core.first_grant(self.tables.native, account, feature_index)
        return 0 if first < 0 else int(self.tables.side_row(first)["measured_ns"])

    def make_stale(self, first: int, offset: int) -> None:
        """Flag a chain for an urgent recount. `first` is the row of the chain's first grant."""
        self.tables.make_stale(offset, np.array([first], np.int64))
        grant = self.tables.grants[first]
        self.urgent_recounts[int(grant["account"]), int(grant["feature"])] = None

    # ------------------------------------------------------------ for the judge

    def grant_events(
        self,
        data: Bytes,
        columns: Ints,
        slots: Ints,
        verdicts: Bytes | None,
        append_ns: int,
        *,
        adds: bool = True,
    ) -> GrantEvents:
        """Return the accepted events of a payload's grants metrics. `read_grants` explains `adds`."""
        return read_grants(
            data, columns, slots, verdicts, self.metrics.grant_metrics, self.features, append_ns, adds=adds
        )

    def judge_new_grants(self, data: Bytes, columns: Ints, found: GrantEvents, verdicts: Bytes) -> None:
        """Set the verdicts of events that create a grant without an id or an amount, or with a known id."""
        new = found.pattern_of >= 0
        events, pattern_of = found.events[new], found.pattern_of[new]
        core.judge_grants(
            data, columns, events, pattern_of, len(events), found.patterns, self.tables.native, verdicts
        )

    def needs_raw_events(self, account: int, feature_index: int, starts_ns: int) -> bool:
        """Return whether a grant that starts at `starts_ns` would make the recount read raw events."""
        if starts_ns < min(
            self.unmeasured_ns(feature_index), self.measured_ns(account, feature_index) or TIME_END_NS
        ):
            return True
        shed = self.shed.of(account, feature_index)
        # The judge can't read shed rows. It knows only that no row spans the start of a billing month.
        if shed.first_ns < starts_ns <= shed.last_ns:
            return self.month_of(account, feature_index, starts_ns).start_ns != starts_ns
        first = core.first_grant(self.tables.native, account, feature_index)
        return first >= 0 and any(
            row.start_ns < starts_ns <= row.last_ns for row in usage_rows(self.tables, first)
        )

    def find_grant(self, account: int, feature_index: int, key: npt.NDArray[np.uint64]) -> int:
        """Return the row of an account's grant with a key from `key_of`; -1 if there is none."""
        grants = self.tables.grants
        return next(
            (row for row in self.tables.chain(account, feature_index) if (grants[row]["id"] == key).all()), -1
        )

    def grants_with_id(self, typed_id: bytes, first: int, end: int) -> Iterator[tuple[int, int]]:
        """Yield the account and the offset of each grant with an id, among the rows `[first, end)`."""
        grants, native = self.tables.grants, self.tables.native
        end = min(end, len(grants))
        while (first := core.find_grant_with_id(native, typed_id, len(typed_id), first, end)) < end:
            yield int(grants["account"][first]), int(grants["offset"][first])
            first += 1

    def is_priceable(self, account: int, feature_index: int, offset: int) -> bool:
        """Return whether the event at an offset has given a chain a one-time grant of a limited amount.

        The credits that a join has moved have the price of their original grant.
        """
        if self.marks.of(account).get(offset, UNMARKED).is_moved_in:
            return False
        rows = self.tables.grants[[*self.tables.chain(account, feature_index)]]
        is_own = (rows["offset"] == offset) & rows["id"].any(axis=1)
        return bool((is_own & np.isin(rows["every"], (0, EVERY_ADDED)) & (rows["amount"] != UNLIMITED)).any())

    def first_grant_offset(self, account: int) -> int | None:
        """Return the offset of the event that created an account's first grant of any feature, or None."""
        rows = [
            row
            for feature_index in range(len(self.features))
            for row in self.tables.chain(account, feature_index)
        ]
        if not rows:
            return None
        grants = self.tables.grants[rows]
        # Skip the rows that no event created: a default allowance has no id, and a plan grant's offset is
        # negative.
        offsets = grants["offset"][grants["id"].any(axis=1) & (grants["offset"] >= 0)]
        return int(offsets.min()) if len(offsets) else None
