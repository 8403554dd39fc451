"""The ledger of one replica of a partition: what it holds, and which module applies each kind of log record."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from functools import partial

import numpy as np
import numpy.typing as npt

from tallymark_core.layouts import Feature, LedgerCounters
from tallymark_core.library import core
from tallymark_protocol.definitions.features import FeatureRecord
from tallymark_protocol.periods.boundaries import Period, month_of
from tallymark_protocol.periods.zones import TIME_END_NS
from tallymark_store.fold import SchemaTable
from tallymark_store.fold.billing.correction_steps import Charges, Step
from tallymark_store.fold.metrics.billing_days import BillingDays
from tallymark_store.fold.reads.cell_stats import aggregation
from tallymark_store.fold.rules import NEVER, V12_PLANS_AND_BILLS, V13_EXACT_CAPS, VERSION, LogRules
from tallymark_store.ledger.caps.counter import Caps
from tallymark_store.ledger.caps.sources import AccountCaps
from tallymark_store.ledger.features.draw_tables import MetricDraw, draw_tables
from tallymark_store.ledger.features.feature_rows import FeatureRows
from tallymark_store.ledger.features.metric_uses import FeatureMetrics, Loads, PayloadEffects, loads_of
from tallymark_store.ledger.features.versions import OWN_EVENTS, RecountStart, UsageSlot, Versions
from tallymark_store.ledger.grants.balances import (
    PRESENT,
    Balance,
    FeatureBalance,
    feature_balance_of,
    grant_balances_of,
    renewal_of,
)
from tallymark_store.ledger.grants.grant_events import GrantEvents, read_grants
from tallymark_store.ledger.grants.windows import AccountPlans, GrantWindows, Inherited
from tallymark_store.ledger.notes import Notes, Settled
from tallymark_store.ledger.records import (
    AlertCheck,
    LedgerChange,
    PaceAlerts,
    Recount,
    SetBilling,
    SetCaps,
    SubscriptionChanges,
)
from tallymark_store.ledger.recount.boundary_rules import Outlines
from tallymark_store.ledger.recount.replay import inherited_by
from tallymark_store.ledger.recount.spanning_reservations import SpanningReservations
from tallymark_store.ledger.rules.plan_grants import PlanGrant, grants_of
from tallymark_store.ledger.storage.arrays import Bytes, Ints
from tallymark_store.ledger.storage.legacy_opening_balances import OpeningBalances
from tallymark_store.ledger.storage.pending_events import PendingEvents
from tallymark_store.ledger.storage.reservations import Reservations
from tallymark_store.ledger.storage.starting_points import ShedSummaries
from tallymark_store.ledger.storage.subscriptions import Subscriptions
from tallymark_store.ledger.storage.tables import HARD_OVERAGE, Rows, Tables, read_int128
from tallymark_store.ledger.storage.usage_rows import apply_recount, usage_rows
from tallymark_store.ledger.updates import batches, billing_records, draws, subscription_records, voids
from tallymark_store.ledger.updates.cap_corrections import subtract_reverted_loads
from tallymark_store.ledger.updates.pace_alerts import apply_alerts


class Ledger:
    """The features of one replica of a partition, and its accounts' grants.

    Args:
        salt: of the process's tables.

    Attributes:
        features: by their places. A deleted feature keeps its place.
        feature_log: each FEATURE record, with its offset.
        feature_times: by the offset of each of these records under rules 12, its append time.
        recount_starts: by the uid of each feature that is recounted.
        versions: of the features, by event time.
        opening_balances: the balances behind which no recount goes.
        notes: what else a recount needs.
        shed: the starting points of the chains whose ended months lie in month records.
        urgent_recounts: the accounts and features whose recounts the leader writes right behind the last
            record.
        reservations: of the accounts.
        spanning_reservations: what ended amounts cover of the reservations.
        billings: of the accounts.
        subscriptions: of the accounts.
        account_caps: the caps of single accounts.
        caps: counts usage; None while no feature has had a cap.
        tables: grants, months and postings; from the first feature on, as `pending_events`.
        pending_events: says which postings the leader has yet to store.
        needs_alert_check: whether some account may lack a review by the present marks; the leader clears it.
        terms_ns: as in `LogRules`.
        feature_rows: the features as the core reads them.
        metrics: which metrics draw on features, as of the last call of `sync_metrics`.
        outlines: what the core needs for late events.
    """

    def __init__(self, salt: int = 0) -> None:
        self.features: list[FeatureRecord] = []
        self.feature_log: list[tuple[int, FeatureRecord]] = []
        self.feature_times: dict[int, int] = {}
        self.recount_starts: dict[int, RecountStart] = {}
        self.versions = Versions()
        self.opening_balances = OpeningBalances()
        self.notes = Notes()
        self.shed = ShedSummaries()
        self.urgent_recounts: dict[tuple[int, int], None] = {}
        self.reservations = Reservations()
        self.spanning_reservations = SpanningReservations(self)
        self.billings = BillingDays(salt)
        self.subscriptions = Subscriptions()
        self.account_caps = AccountCaps()
        self.caps: Caps | None = None
        self.tables: Tables
        self.pending_events: PendingEvents
        self.needs_alert_check = False
        self.terms_ns = NEVER
        self._salt = salt
        self._has_v13_rules = False  # by the log's rules
        self._feature_indexes: dict[int, int] = {}  # of the features, by uid
        self.feature_rows = FeatureRows([], self.versions, NEVER)
        self.metrics = FeatureMetrics()
        self.outlines = Outlines(self)
        self._balance_buffer: Ints = np.zeros(4, np.int64)  # what the core writes about one account

    @property
    def begins_at(self) -> int:
        """The offset of the first FEATURE record. Only later events draw on features."""
        return self.feature_log[0][0]

    # ------------------------------------------------------------ features

    def feature_index_of(self, uid: int) -> int:
        """Return the index of the feature with a uid; -1 if the partition has no such feature."""
        return self._feature_indexes.get(uid, -1)

    def put_feature(self, record: FeatureRecord, offset: int, append_ns: int, version: int) -> None:
        """Apply the FEATURE record at `offset`, where the log has the rules `version`."""
        is_new = self.feature_index_of(record.uid) < 0
        if version >= V12_PLANS_AND_BILLS:
            self.feature_times[offset] = append_ns
            if is_new and record.tracking_uids is not None:
                self.recount_starts[record.uid] = RecountStart(offset, append_ns, has_opening_balance=False)
        self.restore_features([(offset, record)])
        self.apply_rules(offset, append_ns, version)

    def restore_features(self, records: list[tuple[int, FeatureRecord]]) -> None:
        """Add FEATURE records with their offsets to `feature_log`, and rebuild what is derived from them."""
        if not self.feature_log:
            self.tables, self.caps = Tables(self._salt), None
            self.pending_events = PendingEvents(self.tables)
        self.feature_log += records
        self._refresh_features()

    def use_rules(self, rules: LogRules) -> None:
        """Adopt the rules that apply at the end of the log."""
        self.billings.use_rules(rules)
        if self.terms_ns != rules.terms_ns:
            self.terms_ns = rules.terms_ns
            if self.features:
                self._refresh_features()
        if self._has_v13_rules != (rules.version >= V13_EXACT_CAPS):
            self._has_v13_rules = rules.version >= V13_EXACT_CAPS
            self._refresh_caps()

    def apply_rules(self, offset: int, append_ns: int, version: int) -> None:
        """From rules version 12 on, start to recount each feature with usage tracking that isn't recounted.

        The current rows of such a feature become its opening balance.
        """
        if self.features:
            self.tables.set_fields(billings=self.billings.native)
        feature_indexes = [
            feature_index
            for feature_index, record in enumerate(self.features)
            if record.tracking_uids is not None
            and not record.deleted
            and record.uid not in self.recount_starts
        ]
        if version < V12_PLANS_AND_BILLS or not feature_indexes:
            return
        self.opening_balances = self.opening_balances.plus(self.tables, feature_indexes)
        months = self.tables.months
        for row in np.flatnonzero(
            np.isin(months["feature"], feature_indexes) & (months["prepaid"] != 0)
        ).tolist():
            self.tables.save_month(offset, row)[HARD_OVERAGE] = 0
        self.recount_starts |= {
            self.features[feature_index].uid: RecountStart(offset, append_ns, has_opening_balance=True)
            for feature_index in feature_indexes
        }
        self._refresh_features()

    def _refresh_features(self) -> None:
        self.features = list({record.uid: record for _, record in self.feature_log}.values())
        self._feature_indexes = {
            record.uid: feature_index for feature_index, record in enumerate(self.features)
        }
        self.versions = Versions(self.feature_log, self.feature_times, self.recount_starts)
        self.feature_rows = FeatureRows(self.features, self.versions, self.terms_ns)
        self.tables.set_fields(
            features=self.feature_rows.array, billings=self.billings.native, tranches_ns=self.terms_ns
        )
        self.metrics.schema_changes = -1
        self.spanning_reservations.forget_all()
        self.needs_alert_check = True
        self._refresh_caps()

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
            self.caps.use_features(self.features, uids, has_v13_rules=self._has_v13_rules)

    def restore_counts(self, counts: Rows, texts: Bytes) -> None:
        """Load the counts of caps from a checkpoint. They may belong to caps that have been removed."""
        self.caps = Caps(self.tables, self.subscriptions, self.billings, self.account_caps, self._salt)
        self.caps.counts.fill(counts, texts)
        self._refresh_caps()

    def follow_caps(self, account: int, uids: set[int]) -> None:
        """Invalidate an account's cap rules after a change. `uids` are features that may have got caps."""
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
            self.caps.forget(account, self.caps.feature_indexes)

    def move_to(self, now_ns: int) -> None:
        """Set the features' default windows and calendar months to those that contain `now_ns`."""
        self.feature_rows.move_to(now_ns)

    def count_reservations(self, account: int, feature_index: int, now_ns: int) -> bool:
        """Count an account's active reservations towards its caps, until `Caps.end_judging`.

        Return whether the account has any.
        """
        assert self.caps is not None, "the feature has caps"
        running = [
            one
            for one in self.reservations.of(account, feature_index).values()
            if one.expires_ns > now_ns and one.amount
        ]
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

    def apply_schema(self, schemas: SchemaTable, before: Loads, offset: int, last_ns: int) -> None:
        """Make recounts due for the loads that the SCHEMA record at `offset` has applied or reverted.

        `before` is the value of `loads` before that record, and `last_ns` is the previous record's append
        time.
        """
        self.sync_metrics(schemas)
        self.urgent_recounts = {}
        if switched := before.applied ^ self.loads.applied:
            usages = self.tables.usages
            usages = usages[np.isin(usages["source"], list(switched))]
            subtract_reverted_loads(
                self, usages[np.isin(usages["source"], list(before.applied))], offset, last_ns
            )
            chains = zip(usages["account"].tolist(), usages["feature"].tolist(), strict=True)
            self.urgent_recounts = dict.fromkeys([*chains, *self.shed.with_loads(switched)])
            firsts = [
                core.first_grant(self.tables.native, account, feature_index)
                for account, feature_index in self.urgent_recounts
            ]
            self.tables.make_stale(offset, np.array(firsts, np.int64))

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
        """Return what the events of a payload's metrics do to the ledger."""
        self.sync_metrics(schemas)
        return self.metrics.of_payload(schemas, slots)

    def has_grants(self, schemas: SchemaTable, slots: Ints) -> bool:
        """Return whether any of a payload's metrics holds the grants of a feature."""
        return bool(self.features) and self.payload_effects(schemas, slots).has_grants

    # ------------------------------------------------------------ for the judge

    def sync_metrics(self, schemas: SchemaTable) -> bool:
        """Bring `metrics` and the core's rates up to date with `schemas`.

        Return whether there is a feature.
        """
        if self.features and self.metrics.schema_changes != schemas.changes:
            self.metrics.rebuild(
                self.features, [record for _, record in self.feature_log], self.versions, schemas
            )
            self.tables.set_fields(**draw_tables(self.metrics.draws, schemas.count)._asdict())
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
        """Return by slot the metrics and loads that have ever drawn on a recounted feature, by default any."""
        found = {}
        for uid, rates in self.versions.rates.items():
            if (
                any(feature_index in {None, rate.feature_index} for rate in rates)
                and (slot := schemas.slot_of_uid(uid)) >= 0
            ):
                found[slot] = own = UsageSlot(uid, OWN_EVENTS, aggregation(schemas, slot).has_values)
                found |= {load: own._replace(source=load + 1) for load in loads_of(schemas, slot)}
        return found

    def lacks_feature(self, schemas: SchemaTable, slots: Ints) -> bool:
        """Return whether a payload has a metric that neither draws on a known feature nor holds its grants."""
        return not self.features or not self.payload_effects(schemas, slots).is_complete

    def drawing(self, slot: int) -> MetricDraw | None:
        """Return how a metric's events draw on a feature; None if they don't."""
        return self.metrics.drawing.get(slot)

    def drawing_at(self, slot: int, time_ns: int) -> MetricDraw:
        """Return `drawing` with the rate that applied at `time_ns`, if the metric drew on the same feature then."""
        present = self.metrics.drawing[slot]
        _, feature_index, draw = next(
            rate for rate in reversed(self.metrics.draws[slot].rates) if rate[0] <= max(time_ns, 0)
        )
        return (
            present._replace(draw=draw)
            if feature_index == present.feature_index and draw is not None
            else present
        )

    def feature_of_grants(self, slot: int) -> int:
        """Return the index of the feature whose grants a metric holds; -1 for any other metric."""
        return self.metrics.grant_metrics.get(slot, -1)

    def balance(self, account: int, feature_index: int, append_ns: int, time_ns: int) -> FeatureBalance:
        """Return what an account has left of a feature for an event at `time_ns` that is stored at `append_ns`."""
        self.feature_rows.move_to(append_ns)
        core.read_balance(self.tables.native, account, feature_index, append_ns, self._balance_buffer)
        left, resets_ns, over, overage_max = self._balance_buffer.tolist()
        # the event is late, or a window has ended and no event has renewed its row
        if append_ns < resets_ns and append_ns <= time_ns:
            found = FeatureBalance(left, resets_ns, over, overage_max)
        else:
            tracks_usage = self.features[feature_index].tracking_uids is not None
            found = feature_balance_of(
                self.grant_balances(account, feature_index, append_ns),
                append_ns,
                time_ns,
                tracks_usage=tracks_usage,
            )
        return (
            self._with_reservations(found, account, feature_index, append_ns, time_ns)
            if self.reservations
            else found
        )

    def _with_reservations(
        self, found: FeatureBalance, account: int, feature_index: int, append_ns: int, time_ns: int
    ) -> FeatureBalance:
        """Add an account's reservations to its balance.

        A late event competes with the reservations that were made from the same ended windows.
        """
        held = reserved = self.reservations.total(account, feature_index, append_ns)
        if not reserved:
            return found
        ended = self.spanning_reservations.of(account, feature_index, append_ns)
        if not found.draws_on & PRESENT:
            held = reserved = ended.reserved_at(time_ns)
        elif ended.covered and not ended.reserved_at(time_ns):
            held -= ended.covered
        return FeatureBalance(*found[:4], held, found.draws_on, reserved)

    def current_balances(
        self, accounts: npt.NDArray[np.uint64], feature_indexes: Ints, append_ns: int
    ) -> list[FeatureBalance | None]:
        """Return `balance` for many events that aren't late, with one call of the core.

        An entry is None if the account's window has ended. The caller must then call `balance`.
        """
        self.feature_rows.move_to(append_ns)
        buffers = np.zeros((len(feature_indexes), 4), np.int64)
        core.read_balances(
            self.tables.native, accounts, feature_indexes, len(feature_indexes), append_ns, buffers
        )
        found = [
            FeatureBalance(left, resets_ns, over, most) if append_ns < resets_ns else None
            for left, resets_ns, over, most in buffers.tolist()
        ]
        if self.reservations:
            for at, (account, feature_index, one) in enumerate(
                zip(accounts.tolist(), feature_indexes.tolist(), found, strict=True)
            ):
                if one is not None:
                    found[at] = self._with_reservations(one, account, feature_index, append_ns, append_ns)
        return found

    def grant_balances(self, account: int, feature_index: int, now_ns: int) -> list[Balance]:
        """Return the balance of each of an account's grants at `now_ns`, which is not before the last record."""
        return grant_balances_of(
            map(self.tables.grant, self.tables.chain(account, feature_index)),
            self.windows(account, feature_index),
            now_ns,
        )

    def renewal(self, account: int, feature_index: int, now_ns: int) -> int:
        """Return when an account next gets another usable grant, as when a trial ends or a plan starts."""
        grants = map(self.tables.grant, self.tables.chain(account, feature_index))
        if any(
            now_ns < int(grant[edge]) < TIME_END_NS
            for grant in grants
            for edge in ("starts_ns", "expires_ns")
        ):
            return renewal_of(self.grant_balances(account, feature_index, now_ns), now_ns)
        return TIME_END_NS

    def windows(
        self, account: int, feature_index: int, inherited: Callable[[PlanGrant], Inherited] | None = None
    ) -> GrantWindows:
        """Return the windows of an account's grants of a feature.

        `inherited` replaces that of `AccountPlans`.
        """
        plans = None
        if self.subscriptions.of(account):
            plans = AccountPlans(
                lambda key: self.plan_grants(account, feature_index)[key],
                partial(self.notes.carried, account, feature_index),
                inherited or partial(self._inherited_by, account, feature_index),
            )
        return GrantWindows(
            self.features[feature_index], self.billings.months_of(account), plans, terms_ns=self.terms_ns
        )

    def _inherited_by(self, account: int, feature_index: int, plan: PlanGrant) -> Inherited:
        return (
            inherited_by(self, account, feature_index, plan.key)
            if self.may_inherit(account, feature_index, plan)
            else Inherited()
        )

    def may_inherit(self, account: int, feature_index: int, plan: PlanGrant) -> bool:
        """Return whether a replay is needed to find what the first window of a plan grant inherits."""
        return self.has_usage(account, feature_index) or (
            plan.resumes_rollover and feature_index in self.versions.recount_starts
        )

    def has_usage(self, account: int, feature_index: int) -> bool:
        """Return whether a recount of an account may find usage. The account must have a chain."""
        recount_start, first = (
            self.versions.recount_starts.get(feature_index),
            core.first_grant(self.tables.native, account, feature_index),
        )
        return recount_start is not None and (
            recount_start.has_opening_balance
            or bool(self.tables.side_row(first)["usage"])
            or self.shed.of(account, feature_index).last_ns >= 0
        )

    def settled_instants(self, account: int, feature_index: int) -> list[int]:
        """Return the start and the end of the one-nanosecond interval of each `Settled` note's usage."""
        instants = [one.used_ns for one in self.notes.of(account, feature_index, Settled)]
        return [
            one + after
            for one in (*self.shed.of(account, feature_index).settled, *instants)
            for after in (0, 1)
        ]

    def plan_grants(self, account: int, feature_index: int) -> dict[int, PlanGrant]:
        """Return an account's plan grants of a feature, by key."""
        return grants_of(
            self.subscriptions.of(account),
            self.subscriptions.plans,
            self.features[feature_index].uid,
            self.terms_ns,
        )

    def month_of(self, account: int, feature_index: int, time_ns: int) -> Period:
        """Return an account's billing month that contains `time_ns`.

        Before the account's first billing day, that is the calendar month in the feature's time zone.
        """
        return self.billings.months_of(account).month_at(
            time_ns, partial(month_of, zone=self.features[feature_index].zone)
        )

    def months_of(self, first: int) -> Iterator[tuple[int, int, int, int, int]]:
        """Yield a chain's months from the tables, as `Month` tuples.

        `first` is the row of its first grant.
        """
        row = int(self.tables.side_row(first)["month"]) - 1
        while row >= 0:
            _, start_ns, end_ns, included, over, hard, _, _, _, following = self.tables.months[row].item()
            if start_ns < end_ns:  # an empty range: a new billing day has replaced the month
                yield start_ns, end_ns, read_int128(included), read_int128(over), hard
            row = following - 1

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

    def stale(self) -> list[tuple[int, int]]:
        """Return the account and the feature index of each chain that needs a recount."""
        if not self.features or not self.tables.counters[LedgerCounters.HAS_STALE]:
            return []
        grants = self.tables.grants[np.flatnonzero(self.tables.side_row_field("is_stale"))]
        grants = grants[np.isin(grants["feature"], list(self.versions.recount_starts))]
        self.tables.counters[LedgerCounters.HAS_STALE] = len(grants) > 0
        return list(zip(grants["account"].tolist(), grants["feature"].tolist(), strict=True))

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

    def judge_new(self, data: Bytes, columns: Ints, found: GrantEvents, verdicts: Bytes) -> None:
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

    def find(self, account: int, feature_index: int, key: npt.NDArray[np.uint64]) -> int:
        """Return the row of an account's grant with a key from `key_of`; -1 if there is none."""
        grants = self.tables.grants
        return next(
            (row for row in self.tables.chain(account, feature_index) if (grants[row]["id"] == key).all()), -1
        )

    def first_grant_offset(self, account: int) -> int | None:
        """Return the offset of the first event that created a grant for an account, of any feature; or None."""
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

    # ------------------------------------------------------------ applying records

    def apply(
        self,
        data: Bytes,
        columns: Ints,
        schemas: SchemaTable,
        verdicts: Bytes | None,
        base_offset: int,
        append_ns: int,
        *,
        version: int = VERSION,
    ) -> None:
        """Apply an event batch: its accepted events create grants, draw on them, or void earlier events.

        `version` is the version of the log's rules at the batch's offset (`fold.rules`).
        """
        batches.apply_batch(self, data, columns, schemas, verdicts, base_offset, append_ns, version=version)

    def apply_change(self, change: LedgerChange, offset: int, append_ns: int) -> None:
        """Apply the LEDGER record at `offset`."""
        self.feature_rows.move_to(append_ns)
        if isinstance(change, SetBilling):
            billing_records.set_billing(self, change, offset, append_ns)
        elif isinstance(change, SubscriptionChanges):
            subscription_records.apply_subscriptions(self, change, offset, append_ns)
        elif isinstance(change, SetCaps):
            former = self.account_caps.of(change.account, change.feature)
            if self._has_v13_rules:
                self.account_caps.note_change(change, offset, append_ns)
            self.account_caps.put(change.account, change.feature, change.caps, offset)
            self.follow_caps(change.account, {change.feature})
            if self.caps is not None and (feature_index := self.feature_index_of(change.feature)) >= 0:
                self.caps.release(change, former, feature_index, offset, append_ns)
        elif isinstance(change, Recount):
            if (feature_index := self.feature_index_of(change.feature)) in self.versions.recount_starts:
                self._apply_recounts(change, feature_index, offset, append_ns)
        elif isinstance(change, PaceAlerts):
            if (feature_index := self.feature_index_of(change.feature)) in self.versions.recount_starts:
                apply_alerts(self.tables, self.notes, feature_index, change.alerts, offset, append_ns)
        elif not isinstance(change, AlertCheck):
            if self.features:
                self.pending_events.note_written(offset, change.end)
        elif (feature_index := self.feature_index_of(change.feature)) >= 0:
            draws.check_alerts(self, change.accounts, feature_index, offset, append_ns)

    def _apply_recounts(self, change: Recount, feature_index: int, offset: int, append_ns: int) -> None:
        # A recount of a chain that isn't stale was made to shed months. It changes grants only if it found a
        # difference, and the alerts are then checked before the change too.
        not_stale = {
            one.account
            for one in change.accounts
            if one.shedding and not self.is_stale(one.account, feature_index)
        }
        changed = [one for one in change.accounts if one.grants or one.account not in not_stale]
        if not_stale:
            draws.check_alerts(
                self,
                [one.account for one in changed if one.account in not_stale],
                feature_index,
                offset,
                append_ns,
            )
        for recount in change.accounts:
            apply_recount(self, feature_index, recount, offset, append_ns)
            self.spanning_reservations.forget(recount.account, feature_index)
        draws.check_alerts(
            self,
            [one.account for one in changed if one.is_final],
            feature_index,
            offset,
            append_ns,
            rearms=False,
        )

    def apply_correction(self, step: Step, offset: int, append_ns: int) -> Charges:
        """Apply the correction step at `offset`. Return the changes to `Step.refunded`."""
        return voids.apply_correction(self, step, offset, append_ns)

    def measured_ns(self, account: int, feature_index: int) -> int:
        """Return from which event time on a chain's usage rows include events older than the feature.

        Such events are added when a recount measures them. The result is 0 if the rows include none.
        """
        first = core.first_grant(self.tables.native, account, feature_index)
        return 0 if first < 0 else int(self.tables.side_row(first)["measured_ns"])

    def erase(self, accounts: list[int], offset: int, append_ns: int) -> None:
        """End the subscriptions of erased accounts, and remove their own caps and dimension values."""
        for account in accounts:
            self.account_caps.erase(account, offset)
            for feature_index in range(len(self.features)) if self.reservations else ():
                for key, held in list(self.reservations.of(account, feature_index).items()):
                    if held.properties:
                        self.reservations.put(
                            offset, account, feature_index, key, held._replace(properties=b"")
                        )
        if self.caps is not None:
            self.caps.erase(accounts, offset)
        changes = [
            change
            for account in accounts
            for change in self.subscriptions.endings(account, append_ns + 1, has_facts=self.terms_ns != NEVER)
        ]
        if changes:
            self.apply_change(SubscriptionChanges(changes), offset, append_ns)

    def make_stale(self, first: int, offset: int) -> None:
        """Flag a chain for an urgent recount. `first` is the row of the chain's first grant."""
        self.tables.make_stale(offset, np.array([first], np.int64))
        self.urgent_recounts[
            int(self.tables.grants[first]["account"]), int(self.tables.grants[first]["feature"])
        ] = None

    # ------------------------------------------------------------ commit and rollback

    @property
    def change_bytes(self) -> int:
        """The memory use of the undo logs, which are kept until their records are folded."""
        if not self.feature_log:
            return 0
        return self.tables.change_bytes + (0 if self.caps is None else self.caps.counts.change_bytes)

    def commit(self, end_offset: int, append_ns: int) -> None:
        """Trim the undo logs below `end_offset`. The last committed record was appended at `append_ns`."""
        self.subscriptions.commit(end_offset)
        self.shed.commit(end_offset)
        self.notes.commit(end_offset)
        if self.caps is not None:
            self.account_caps.commit(end_offset)
            self.caps.counts.commit(end_offset, append_ns)
        if self.feature_log:
            self.reservations.commit(end_offset, append_ns)
            self.tables.commit(end_offset)
            self.pending_events.commit(end_offset)

    def roll_back(self, folded_offset: int) -> None:
        """Undo the changes of the records from an offset on, as after a lost leadership."""
        self.billings.roll_back(folded_offset)
        self.subscriptions.roll_back(folded_offset)
        self.account_caps.roll_back(folded_offset)
        if self.caps is not None:
            self.caps.counts.roll_back(folded_offset)
        if not self.feature_log:
            return
        self.reservations.roll_back(folded_offset)
        self.pending_events.roll_back(folded_offset)
        self.tables.roll_back(folded_offset)
        self.feature_log = [(offset, record) for offset, record in self.feature_log if offset < folded_offset]
        self.feature_times = {
            offset: time_ns for offset, time_ns in self.feature_times.items() if offset < folded_offset
        }
        self.recount_starts = {
            uid: one for uid, one in self.recount_starts.items() if one.offset < folded_offset
        }
        self.notes.roll_back(folded_offset)
        self.shed.roll_back(folded_offset)
        self.urgent_recounts = {}
        self._refresh_features()
        self.opening_balances = self.opening_balances.only(
            [self.feature_index_of(uid) for uid in self.recount_starts]
        )
