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
from tallymark_store.ledger.features.draw_tables import Drawing, draw_tables
from tallymark_store.ledger.features.feature_rows import FeatureRows
from tallymark_store.ledger.features.metric_uses import MetricUses, Sources, Uses, loads_of
from tallymark_store.ledger.features.versions import OWN, Beginning, UsageSlot, Versions
from tallymark_store.ledger.grants.balances import (
    PRESENT,
    Balance,
    Standing,
    balances_of,
    renewal_of,
    standing_of,
)
from tallymark_store.ledger.grants.grant_events import GrantEvents, read_grants
from tallymark_store.ledger.grants.windows import AccountPlans, GrantWindows, Inherited
from tallymark_store.ledger.notes import Notes, Settled
from tallymark_store.ledger.records import (
    LedgerChange,
    PaceAlerts,
    Recount,
    Review,
    SetBilling,
    SetCaps,
    SubscriptionChanges,
)
from tallymark_store.ledger.recount.boundary_rules import Outlines
from tallymark_store.ledger.recount.replay import inherited_by
from tallymark_store.ledger.recount.spanning_reservations import OutlastingReservations
from tallymark_store.ledger.rules.plan_grants import PlanGrant, grants_of
from tallymark_store.ledger.storage.arrays import Bytes, Ints
from tallymark_store.ledger.storage.legacy_opening_balances import Openings
from tallymark_store.ledger.storage.pending_events import PendingEvents
from tallymark_store.ledger.storage.reservations import Reservations
from tallymark_store.ledger.storage.starting_points import ShedSummaries
from tallymark_store.ledger.storage.subscriptions import Subscriptions
from tallymark_store.ledger.storage.tables import HARD, Rows, Tables, number_of
from tallymark_store.ledger.storage.usage_rows import apply_recount, usage_rows
from tallymark_store.ledger.updates import batches, billing_records, draws, subscription_records, voids
from tallymark_store.ledger.updates.cap_corrections import take_out_loads
from tallymark_store.ledger.updates.pace_alerts import apply_alerts


class Ledger:
    """The features of one replica of a partition, and its accounts' grants.

    Args:
        salt: of the process's tables.

    Attributes:
        features: by their places. A deleted feature keeps its place.
        feature_log: each FEATURE record, with its offset.
        feature_times: by the offset of each of these records under rules 12, its append time.
        beginnings: by the uid of each feature that is recounted.
        versions: of the features, by event time.
        openings: the balances behind which no recount goes.
        notes: what else a recount needs.
        shed: the starting points of the chains whose ended months lie in month records.
        urgent: the accounts and features whose recounts the leader writes right behind the last record.
        reservations: of the accounts.
        outlasting: what ended amounts cover of the reservations.
        billings: of the accounts.
        subscriptions: of the accounts.
        account_caps: the caps of single accounts.
        caps: counts usage; None while no feature has had a cap.
        tables: grants, months and postings; from the first feature on, as `pending_events`.
        pending_events: says which postings the leader has yet to store.
        is_unreviewed: whether some account may lack a review by the present marks; the leader clears it.
        terms_ns: as in `LogRules`.
        feature_rows: the features as the core reads them.
        metrics: which metrics draw on features, as of the last call of `learn`.
        outlines: what the core needs for late events.
    """

    def __init__(self, salt: int = 0) -> None:
        self.features: list[FeatureRecord] = []
        self.feature_log: list[tuple[int, FeatureRecord]] = []
        self.feature_times: dict[int, int] = {}
        self.beginnings: dict[int, Beginning] = {}
        self.versions = Versions()
        self.openings = Openings()
        self.notes = Notes()
        self.shed = ShedSummaries()
        self.urgent: dict[tuple[int, int], None] = {}
        self.reservations = Reservations()
        self.outlasting = OutlastingReservations(self)
        self.billings = BillingDays(salt)
        self.subscriptions = Subscriptions()
        self.account_caps = AccountCaps()
        self.caps: Caps | None = None
        self.tables: Tables
        self.pending_events: PendingEvents
        self.is_unreviewed = False
        self.terms_ns = NEVER
        self._salt = salt
        self._has_v13_rules = False  # by the log's rules
        self._places: dict[int, int] = {}  # of the features, by uid
        self.feature_rows = FeatureRows([], self.versions, NEVER)
        self.metrics = MetricUses()
        self.outlines = Outlines(self)
        self._balance_buffer: Ints = np.zeros(4, np.int64)  # what the core writes about one account

    @property
    def begins_at(self) -> int:
        """The offset of the first FEATURE record. Only later events draw on features."""
        return self.feature_log[0][0]

    # ------------------------------------------------------------ features

    def place_of(self, uid: int) -> int:
        """Return the index of the feature with a uid; -1 if the partition has no such feature."""
        return self._places.get(uid, -1)

    def put_feature(self, record: FeatureRecord, offset: int, append_ns: int, version: int) -> None:
        """Apply the FEATURE record at `offset`, where the log has the rules `version`."""
        is_new = self.place_of(record.uid) < 0
        if version >= V12_PLANS_AND_BILLS:
            self.feature_times[offset] = append_ns
            if is_new and record.tracking_uids is not None:
                self.beginnings[record.uid] = Beginning(offset, append_ns, has_opening=False)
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
            self.tables.use(billings=self.billings.native)
        places = [
            place
            for place, record in enumerate(self.features)
            if record.tracking_uids is not None and not record.deleted and record.uid not in self.beginnings
        ]
        if version < V12_PLANS_AND_BILLS or not places:
            return
        self.openings = self.openings.plus(self.tables, places)
        months = self.tables.months
        for row in np.flatnonzero(np.isin(months["feature"], places) & (months["prepaid"] != 0)).tolist():
            self.tables.save_month(offset, row)[HARD] = 0
        self.beginnings |= {
            self.features[place].uid: Beginning(offset, append_ns, has_opening=True) for place in places
        }
        self._refresh_features()

    def _refresh_features(self) -> None:
        self.features = list({record.uid: record for _, record in self.feature_log}.values())
        self._places = {record.uid: place for place, record in enumerate(self.features)}
        self.versions = Versions(self.feature_log, self.feature_times, self.beginnings)
        self.feature_rows = FeatureRows(self.features, self.versions, self.terms_ns)
        self.tables.use(
            features=self.feature_rows.array, billings=self.billings.native, tranches_ns=self.terms_ns
        )
        self.metrics.schema_changes = -1
        self.outlasting.forget_all()
        self.is_unreviewed = True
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
            self.caps.use_features(self.features, uids, is_exact=self._has_v13_rules)

    def restore_counts(self, counts: Rows, texts: Bytes) -> None:
        """Load the counts of caps from a checkpoint. They may belong to caps that have been removed."""
        self.caps = Caps(self.tables, self.subscriptions, self.billings, self.account_caps, self._salt)
        self.caps.counts.fill(counts, texts)
        self._refresh_caps()

    def follow_caps(self, account: int, uids: set[int]) -> None:
        """Invalidate an account's cap rules after a change. `uids` are features that may have got caps."""
        places = {
            place
            for place in map(self.place_of, uids)
            if place >= 0 and self.features[place].tracking_uids and not self.features[place].deleted
        }
        if not places <= (frozenset() if self.caps is None else self.caps.places):
            self._refresh_caps()
        if self.caps is not None:
            self.caps.forget(account, self.caps.places)

    def move_to(self, now_ns: int) -> None:
        """Set the features' default windows and calendar months to those that contain `now_ns`."""
        self.feature_rows.move_to(now_ns)

    def count_reservations(self, account: int, place: int, now_ns: int) -> bool:
        """Count an account's active reservations towards its caps, until `Caps.end_judging`.

        Return whether the account has any.
        """
        assert self.caps is not None, "the feature has caps"
        running = [
            one
            for one in self.reservations.of(account, place).values()
            if one.expires_ns > now_ns and one.amount
        ]
        for one in running:
            self.caps.judge(
                account, place, one.amount, 0, now_ns, now_ns, one.properties, checks=False, counts=True
            )
        return bool(running)

    def apply_schema(self, schemas: SchemaTable, before: Sources, offset: int, last_ns: int) -> None:
        """Make recounts due for the loads that the SCHEMA record at `offset` has applied or reverted.

        `before` is the value of `loads` before that record, and `last_ns` is the previous record's append
        time.
        """
        self.learn(schemas)
        self.urgent = {}
        if switched := before.applied ^ self.sources.applied:
            usages = self.tables.usages
            usages = usages[np.isin(usages["source"], list(switched))]
            take_out_loads(self, usages[np.isin(usages["source"], list(before.applied))], offset, last_ns)
            chains = zip(usages["account"].tolist(), usages["feature"].tolist(), strict=True)
            self.urgent = dict.fromkeys([*chains, *self.shed.with_loads(switched)])
            firsts = [core.first_grant(self.tables.native, account, place) for account, place in self.urgent]
            self.tables.make_stale(offset, np.array(firsts, np.int64))

    @property
    def sources(self) -> Sources:
        """The state of the loads, as of the last `learn`."""
        return self.metrics.sources

    def unmeasured_ns(self, place: int) -> int:
        """Return when a feature was created, if its metrics are older and may have earlier events; else 0.

        Usage rows lack such events until they are measured. The value is as of the last `learn`.
        """
        return int(self.feature_rows.array[place, Feature.UNMEASURED_NS])

    def payload_uses(self, schemas: SchemaTable, slots: Ints) -> Uses:
        """Return what the events of a payload's metrics do to the ledger."""
        self.learn(schemas)
        return self.metrics.of_payload(schemas, slots)

    def has_grants(self, schemas: SchemaTable, slots: Ints) -> bool:
        """Return whether any of a payload's metrics holds the grants of a feature."""
        return bool(self.features) and self.payload_uses(schemas, slots).has_grants

    # ------------------------------------------------------------ for the judge

    def learn(self, schemas: SchemaTable) -> bool:
        """Bring `metrics` and the core's rates up to date with `schemas`. Return whether there is a feature."""
        if self.features and self.metrics.schema_changes != schemas.changes:
            self.metrics.learn(
                self.features, [record for _, record in self.feature_log], self.versions, schemas
            )
            self.tables.use(**draw_tables(self.metrics.draws, schemas.count)._asdict())
            # By feature index, the offsets at which its metrics and their loads were defined.
            offsets: dict[int, list[int]] = {}
            for slot, usage in self.usage_slots(schemas).items():
                for rate in self.versions.rates[usage.metric_uid]:
                    offsets.setdefault(rate.place, []).append(schemas.offsets_of(slot)[0])
            for place, beginning in self.versions.beginnings.items():
                has_earlier = not beginning.has_opening and any(
                    offset < beginning.offset for offset in offsets.get(place, ())
                )
                self.feature_rows.array[place, Feature.UNMEASURED_NS] = (
                    beginning.append_ns if has_earlier else 0
                )
        return bool(self.features)

    def usage_slots(self, schemas: SchemaTable, place: int | None = None) -> dict[int, UsageSlot]:
        """Return by slot the metrics and loads that have ever drawn on a recounted feature, by default any."""
        found = {}
        for uid, rates in self.versions.rates.items():
            if any(place in {None, rate.place} for rate in rates) and (slot := schemas.slot_of_uid(uid)) >= 0:
                found[slot] = own = UsageSlot(uid, OWN, aggregation(schemas, slot).has_values)
                found |= {load: own._replace(source=load + 1) for load in loads_of(schemas, slot)}
        return found

    def lacks_feature(self, schemas: SchemaTable, slots: Ints) -> bool:
        """Return whether a payload has a metric that neither draws on a known feature nor holds its grants."""
        return not self.features or not self.payload_uses(schemas, slots).is_complete

    def drawing(self, slot: int) -> Drawing | None:
        """Return how a metric's events draw on a feature; None if they don't."""
        return self.metrics.drawing.get(slot)

    def drawing_at(self, slot: int, time_ns: int) -> Drawing:
        """Return `drawing` with the rate that applied at `time_ns`, if the metric drew on the same feature then."""
        present = self.metrics.drawing[slot]
        _, place, draw = next(
            rate for rate in reversed(self.metrics.draws[slot].rates) if rate[0] <= max(time_ns, 0)
        )
        return present._replace(draw=draw) if place == present.place and draw is not None else present

    def holder_of(self, slot: int) -> int:
        """Return the index of the feature whose grants a metric holds; -1 for any other metric."""
        return self.metrics.holders.get(slot, -1)

    def standing(self, account: int, place: int, append_ns: int, time_ns: int) -> Standing:
        """Return what an account has left of a feature for an event at `time_ns` that is stored at `append_ns`."""
        self.feature_rows.move_to(append_ns)
        core.read_balance(self.tables.native, account, place, append_ns, self._balance_buffer)
        left, resets_ns, over, overage_max = self._balance_buffer.tolist()
        # the event is late, or a window has ended and no event has renewed its row
        if append_ns < resets_ns and append_ns <= time_ns:
            found = Standing(left, resets_ns, over, overage_max)
        else:
            tracks_usage = self.features[place].tracking_uids is not None
            found = standing_of(
                self.balances(account, place, append_ns), append_ns, time_ns, tracks_usage=tracks_usage
            )
        return (
            self._with_reservations(found, account, place, append_ns, time_ns) if self.reservations else found
        )

    def _with_reservations(
        self, found: Standing, account: int, place: int, append_ns: int, time_ns: int
    ) -> Standing:
        """Add an account's reservations to its balance.

        A late event competes with the reservations that were made from the same ended windows.
        """
        held = reserved = self.reservations.total(account, place, append_ns)
        if not reserved:
            return found
        outlasting = self.outlasting.of(account, place, append_ns)
        if not found.reach & PRESENT:
            held = reserved = outlasting.reserved_at(time_ns)
        elif outlasting.covered and not outlasting.reserved_at(time_ns):
            held -= outlasting.covered
        return Standing(*found[:4], held, found.reach, reserved)

    def standings(
        self, accounts: npt.NDArray[np.uint64], places: Ints, append_ns: int
    ) -> list[Standing | None]:
        """Return `standing` for many events that aren't late, with one call of the core.

        An entry is None if the account's window has ended. The caller must then call `standing`.
        """
        self.feature_rows.move_to(append_ns)
        buffers = np.zeros((len(places), 4), np.int64)
        core.read_balances(self.tables.native, accounts, places, len(places), append_ns, buffers)
        found = [
            Standing(left, resets_ns, over, most) if append_ns < resets_ns else None
            for left, resets_ns, over, most in buffers.tolist()
        ]
        if self.reservations:
            for at, (account, place, one) in enumerate(
                zip(accounts.tolist(), places.tolist(), found, strict=True)
            ):
                if one is not None:
                    found[at] = self._with_reservations(one, account, place, append_ns, append_ns)
        return found

    def balances(self, account: int, place: int, now_ns: int) -> list[Balance]:
        """Return the balance of each of an account's grants at `now_ns`, which is not before the last record."""
        return balances_of(
            map(self.tables.grant, self.tables.chain(account, place)), self.windows(account, place), now_ns
        )

    def renewal(self, account: int, place: int, now_ns: int) -> int:
        """Return when an account next gets another usable grant, as when a trial ends or a plan starts."""
        grants = map(self.tables.grant, self.tables.chain(account, place))
        if any(
            now_ns < int(grant[edge]) < TIME_END_NS
            for grant in grants
            for edge in ("starts_ns", "expires_ns")
        ):
            return renewal_of(self.balances(account, place, now_ns), now_ns)
        return TIME_END_NS

    def windows(
        self, account: int, place: int, kept: Callable[[PlanGrant], Inherited] | None = None
    ) -> GrantWindows:
        """Return the windows of an account's grants of a feature. `kept` replaces that of `AccountPlans`."""
        plans = None
        if self.subscriptions.of(account):
            plans = AccountPlans(
                lambda key: self.plan_grants(account, place)[key],
                partial(self.notes.carried, account, place),
                kept or partial(self._inherited_by, account, place),
            )
        return GrantWindows(
            self.features[place], self.billings.months_of(account), plans, terms_ns=self.terms_ns
        )

    def _inherited_by(self, account: int, place: int, plan: PlanGrant) -> Inherited:
        return (
            inherited_by(self, account, place, plan.key)
            if self.may_inherit(account, place, plan)
            else Inherited()
        )

    def may_inherit(self, account: int, place: int, plan: PlanGrant) -> bool:
        """Return whether a replay is needed to find what the first window of a plan grant inherits."""
        return self.has_usage(account, place) or (plan.resumes_rollover and place in self.versions.beginnings)

    def has_usage(self, account: int, place: int) -> bool:
        """Return whether a recount of an account may find usage. The account must have a chain."""
        beginning, first = (
            self.versions.beginnings.get(place),
            core.first_grant(self.tables.native, account, place),
        )
        return beginning is not None and (
            beginning.has_opening
            or bool(self.tables.side_row(first)["usage"])
            or self.shed.of(account, place).last_ns >= 0
        )

    def settled_instants(self, account: int, place: int) -> list[int]:
        """Return the start and the end of the one-nanosecond interval of each `Settled` note's usage."""
        instants = [one.used_ns for one in self.notes.of(account, place, Settled)]
        return [one + after for one in (*self.shed.of(account, place).settled, *instants) for after in (0, 1)]

    def plan_grants(self, account: int, place: int) -> dict[int, PlanGrant]:
        """Return an account's plan grants of a feature, by key."""
        return grants_of(
            self.subscriptions.of(account), self.subscriptions.plans, self.features[place].uid, self.terms_ns
        )

    def month_of(self, account: int, place: int, time_ns: int) -> Period:
        """Return an account's billing month that contains `time_ns`.

        Before the account's first billing day, that is the calendar month in the feature's time zone.
        """
        return self.billings.months_of(account).month_at(
            time_ns, partial(month_of, zone=self.features[place].zone)
        )

    def months_of(self, first: int) -> Iterator[tuple[int, int, int, int, int]]:
        """Yield a chain's months from the tables, as `Month` tuples. `first` is the row of its first grant."""
        row = int(self.tables.side_row(first)["month"]) - 1
        while row >= 0:
            _, start_ns, end_ns, included, over, hard, _, _, _, following = self.tables.months[row].item()
            if start_ns < end_ns:  # an empty range: a new billing day has replaced the month
                yield start_ns, end_ns, number_of(included), number_of(over), hard
            row = following - 1

    @property
    def has_work(self) -> bool:
        """Whether the leader may have pending events or recounts to write. The ledger must have a feature."""
        return bool(self.pending_events or self.tables.counters.item(LedgerCounters.HAS_STALE))

    def is_stale(self, account: int, place: int) -> bool:
        """Return whether an account's feature needs a recount."""
        first = core.first_grant(self.tables.native, account, place)
        return (
            first >= 0 and place in self.versions.beginnings and bool(self.tables.side_row(first)["is_stale"])
        )

    def stale(self) -> list[tuple[int, int]]:
        """Return the account and the feature index of each chain that needs a recount."""
        if not self.features or not self.tables.counters[LedgerCounters.HAS_STALE]:
            return []
        grants = self.tables.grants[np.flatnonzero(self.tables.side_row_field("is_stale"))]
        grants = grants[np.isin(grants["feature"], list(self.versions.beginnings))]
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
            data, columns, slots, verdicts, self.metrics.holders, self.features, append_ns, adds=adds
        )

    def judge_new(self, data: Bytes, columns: Ints, found: GrantEvents, verdicts: Bytes) -> None:
        """Set the verdicts of events that create a grant without an id or an amount, or with a known id."""
        new = found.pattern_of >= 0
        events, pattern_of = found.events[new], found.pattern_of[new]
        core.judge_grants(
            data, columns, events, pattern_of, len(events), found.patterns, self.tables.native, verdicts
        )

    def needs_raw_events(self, account: int, place: int, starts_ns: int) -> bool:
        """Return whether a grant that starts at `starts_ns` would make the recount read raw events."""
        if starts_ns < min(self.unmeasured_ns(place), self.measured_ns(account, place) or TIME_END_NS):
            return True
        shed = self.shed.of(account, place)
        # The judge can't read shed rows. It knows only that no row spans the start of a billing month.
        if shed.first_ns < starts_ns <= shed.last_ns:
            return self.month_of(account, place, starts_ns).start_ns != starts_ns
        first = core.first_grant(self.tables.native, account, place)
        return first >= 0 and any(
            row.start_ns < starts_ns <= row.last_ns for row in usage_rows(self.tables, first)
        )

    def find(self, account: int, place: int, key: npt.NDArray[np.uint64]) -> int:
        """Return the row of an account's grant with a key from `key_of`; -1 if there is none."""
        grants = self.tables.grants
        return next(
            (row for row in self.tables.chain(account, place) if (grants[row]["id"] == key).all()), -1
        )

    def first_grant_offset(self, account: int) -> int | None:
        """Return the offset of the first event that created a grant for an account, of any feature; or None."""
        rows = [row for place in range(len(self.features)) for row in self.tables.chain(account, place)]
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
            if self.caps is not None and (place := self.place_of(change.feature)) >= 0:
                self.caps.release(change, former, place, offset, append_ns)
        elif isinstance(change, Recount):
            if (place := self.place_of(change.feature)) in self.versions.beginnings:
                self._apply_recounts(change, place, offset, append_ns)
        elif isinstance(change, PaceAlerts):
            if (place := self.place_of(change.feature)) in self.versions.beginnings:
                apply_alerts(self.tables, self.notes, place, change.alerts, offset, append_ns)
        elif not isinstance(change, Review):
            if self.features:
                self.pending_events.note_posted(offset, change.end)
        elif (place := self.place_of(change.feature)) >= 0:
            draws.review(self, change.accounts, place, offset, append_ns)

    def _apply_recounts(self, change: Recount, place: int, offset: int, append_ns: int) -> None:
        # A recount of a chain that isn't stale was made to shed months. It changes grants only if it found a
        # difference, and the alerts are then checked before the change too.
        not_stale = {
            one.account for one in change.accounts if one.shedding and not self.is_stale(one.account, place)
        }
        changed = [one for one in change.accounts if one.grants or one.account not in not_stale]
        if not_stale:
            draws.review(
                self, [one.account for one in changed if one.account in not_stale], place, offset, append_ns
            )
        for recount in change.accounts:
            apply_recount(self, place, recount, offset, append_ns)
            self.outlasting.forget(recount.account, place)
        draws.review(
            self, [one.account for one in changed if one.is_final], place, offset, append_ns, arms=False
        )

    def apply_correction(self, step: Step, offset: int, append_ns: int) -> Charges:
        """Apply the correction step at `offset`. Return the changes to `Step.refunded`."""
        return voids.apply_correction(self, step, offset, append_ns)

    def measured_ns(self, account: int, place: int) -> int:
        """Return from which event time on a chain's usage rows include events older than the feature.

        Such events are added when a recount measures them. The result is 0 if the rows include none.
        """
        first = core.first_grant(self.tables.native, account, place)
        return 0 if first < 0 else int(self.tables.side_row(first)["measured_ns"])

    def erase(self, accounts: list[int], offset: int, append_ns: int) -> None:
        """End the subscriptions of erased accounts, and remove their own caps and dimension values."""
        for account in accounts:
            self.account_caps.erase(account, offset)
            for place in range(len(self.features)) if self.reservations else ():
                for key, held in list(self.reservations.of(account, place).items()):
                    if held.properties:
                        self.reservations.put(offset, account, place, key, held._replace(properties=b""))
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
        self.urgent[int(self.tables.grants[first]["account"]), int(self.tables.grants[first]["feature"])] = (
            None
        )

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

    def roll_back(self, applied: int) -> None:
        """Undo the changes of the records from an offset on, as after a lost leadership."""
        self.billings.roll_back(applied)
        self.subscriptions.roll_back(applied)
        self.account_caps.roll_back(applied)
        if self.caps is not None:
            self.caps.counts.roll_back(applied)
        if not self.feature_log:
            return
        self.reservations.roll_back(applied)
        self.pending_events.roll_back(applied)
        self.tables.roll_back(applied)
        self.feature_log = [(offset, record) for offset, record in self.feature_log if offset < applied]
        self.feature_times = {
            offset: time_ns for offset, time_ns in self.feature_times.items() if offset < applied
        }
        self.beginnings = {uid: one for uid, one in self.beginnings.items() if one.offset < applied}
        self.notes.roll_back(applied)
        self.shed.roll_back(applied)
        self.urgent = {}
        self._refresh_features()
        self.openings = self.openings.only([self.place_of(uid) for uid in self.beginnings])
