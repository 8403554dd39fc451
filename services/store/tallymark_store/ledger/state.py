"""The ledger of one replica of a partition, and how log records change it."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator
from functools import partial
from itertools import takewhile
from typing import Final

import numpy as np
import numpy.typing as npt

from tallymark_core.layouts import Feature, LedgerCounters
from tallymark_core.library import core
from tallymark_protocol import limits
from tallymark_protocol.chunks.layout import CHUNK_ENTRY, TIME_ABSENT
from tallymark_protocol.chunks.payload import C_CHUNK_TABLE, C_EVENTS, parse_properties
from tallymark_protocol.chunks.sections import property_set
from tallymark_protocol.chunks.single_events import (
    SingleEvent,
    account_numbers,
    metric_numbers,
    read_event,
    read_time,
)
from tallymark_protocol.definitions.features import (
    EVERY_DEFAULT,
    FeatureRecord,
    Terms,
    ended_by,
    hold_of,
    terms_of,
)
from tallymark_protocol.errors import RemoteProtocolError
from tallymark_protocol.periods.boundaries import Period, month_of
from tallymark_protocol.periods.zones import TIME_END_NS
from tallymark_store.fold import SchemaTable
from tallymark_store.fold.billings import Billings
from tallymark_store.fold.cell_stats import aggregation
from tallymark_store.fold.correction_steps import Charged, Charges, Step, unpacked
from tallymark_store.fold.rules import (
    BILLS,
    EXACT_CAPS,
    EXACT_GIVING_BACK,
    GIVING_BACK,
    NEVER,
    VERSION,
    LogRules,
)
from tallymark_store.ledger.account_grants import DEFAULT
from tallymark_store.ledger.arrays import Bytes, Ints
from tallymark_store.ledger.balances import (
    PRESENT,
    Balance,
    Standing,
    balances_of,
    renewal_of,
    standing_of,
)
from tallymark_store.ledger.caps.counter import Caps
from tallymark_store.ledger.caps.sources import AccountCaps
from tallymark_store.ledger.corrected_uses import CorrectedUses
from tallymark_store.ledger.draw_tables import Drawing, draw_tables, event_cost
from tallymark_store.ledger.feature_rows import FeatureRows
from tallymark_store.ledger.first_billing import move_to_billing
from tallymark_store.ledger.given_back import (
    Amended,
    Cost,
    Voided,
    cost_of,
    give_back,
    give_back_with_books,
    voided_events,
)
from tallymark_store.ledger.grant_events import GrantEvents, read_grants
from tallymark_store.ledger.metric_uses import MetricUses, Sources, Uses, loads_of
from tallymark_store.ledger.notes import FormerTerms, KeptWindow, Notes, Revised, revised_amount
from tallymark_store.ledger.openings import Openings
from tallymark_store.ledger.outlines import Outlines
from tallymark_store.ledger.plan_rows import PlanRows, same_rows
from tallymark_store.ledger.postings import PRODUCER, Postings
from tallymark_store.ledger.records import (
    LedgerChange,
    Recount,
    Review,
    SetBilling,
    SetCaps,
    SubscriptionChanges,
    TimelineChange,
)
from tallymark_store.ledger.replay import kept_usage
from tallymark_store.ledger.reservations import Held, Reservations
from tallymark_store.ledger.rules.plan_grants import PlanGrant, features_of, grants_of, grants_of_group
from tallymark_store.ledger.subscriptions import Subscriptions, phases_from
from tallymark_store.ledger.tables import HARD, Rows, Tables, number_of
from tallymark_store.ledger.usage_rows import take_recount, usage_rows
from tallymark_store.ledger.versions import OWN, Beginning, Charge, Usage, UsageSlot, Versions
from tallymark_store.ledger.windows import AccountPlans, GrantWindows

_URGENT_GRANTS_MAX: Final = 16  # in a row; more are an import, whose recounts run in the background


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
        urgent: the accounts and features whose recounts the leader writes right behind the last record.
        reservations: of the accounts.
        billings: of the accounts.
        subscriptions: of the accounts.
        account_caps: the caps of single accounts.
        caps: counts usage; None while no feature has had a cap.
        tables: grants, months and postings; from the first feature on, as `postings`.
        postings: says which postings the leader has yet to store.
        is_unreviewed: whether some account may lack a review by the present marks; the leader clears it.
        terms_ns: as in `LogRules`.
    """

    def __init__(self, salt: int = 0) -> None:
        self.features: list[FeatureRecord] = []
        self.feature_log: list[tuple[int, FeatureRecord]] = []
        self.feature_times: dict[int, int] = {}
        self.beginnings: dict[int, Beginning] = {}
        self.versions = Versions()
        self.openings = Openings()
        self.notes = Notes()
        self.urgent: dict[tuple[int, int], None] = {}
        self.reservations = Reservations()
        self.billings = Billings(salt)
        self.subscriptions = Subscriptions()
        self.account_caps = AccountCaps()
        self.caps: Caps | None = None
        self.tables: Tables
        self.postings: Postings
        self.is_unreviewed = False
        self.terms_ns = NEVER
        self._salt = salt
        self._has_exact_caps = False  # by the log's rules
        self._places: dict[int, int] = {}  # of the features, by uid
        self._rows = FeatureRows([], self.versions)
        self._metrics = MetricUses()
        self._outlines = Outlines(self)
        self._room: Ints = np.zeros(4, np.int64)  # what the core writes about one account

    @property
    def begins_at(self) -> int:
        """The offset of the first FEATURE record: events behind it use features up."""
        return self.feature_log[0][0]

    # ------------------------------------------------------------ features

    def place_of(self, uid: int) -> int:
        """Return the place of a feature, -1 if the partition has none with this uid."""
        return self._places.get(uid, -1)

    def put_feature(self, record: FeatureRecord, offset: int, append_ns: int, version: int) -> None:
        """Take the FEATURE record at an offset; `version` is that of the log's rules there."""
        is_new = self.place_of(record.uid) < 0
        if version >= BILLS:
            self.feature_times[offset] = append_ns
            if is_new and record.books is not None:
                self.beginnings[record.uid] = Beginning(offset, append_ns, has_opening=False)
        self.restore_features([(offset, record)])
        self.take_rules(offset, append_ns, version)

    def restore_features(self, records: list[tuple[int, FeatureRecord]]) -> None:
        """Add FEATURE records with their offsets, whose other effects the ledger has."""
        if not self.feature_log:
            self.tables, self.caps = Tables(self._salt), None
            self.postings = Postings(self.tables)
        self.feature_log += records
        self._use_features()

    def use_rules(self, rules: LogRules) -> None:
        """Go by the rules at the log's end."""
        self.billings.use_rules(rules)
        self.terms_ns = rules.terms_ns
        if self._has_exact_caps != (rules.version >= EXACT_CAPS):
            self._has_exact_caps = rules.version >= EXACT_CAPS
            self._use_caps()

    def take_rules(self, offset: int, append_ns: int, version: int) -> None:
        """Begin to recount the features with books, if the log's rules from an offset on say so. What they have is their opening balance."""
        if self.features:
            self.tables.use(billings=self.billings.native)
        places = [
            place
            for place, record in enumerate(self.features)
            if record.books is not None and not record.deleted and record.uid not in self.beginnings
        ]
        if version < BILLS or not places:
            return
        self.openings = self.openings.plus(self.tables, places)
        months = self.tables.months
        for row in np.flatnonzero(np.isin(months["feature"], places) & (months["prepaid"] != 0)).tolist():
            self.tables.keep_month(offset, row)[HARD] = 0
        self.beginnings |= {
            self.features[place].uid: Beginning(offset, append_ns, has_opening=True) for place in places
        }
        self._use_features()

    def _use_features(self) -> None:
        self.features = list({record.uid: record for _, record in self.feature_log}.values())
        self._places = {record.uid: place for place, record in enumerate(self.features)}
        self.versions = Versions(self.feature_log, self.feature_times, self.beginnings)
        self._rows = FeatureRows(self.features, self.versions)
        self.tables.use(features=self._rows.array, billings=self.billings.native)
        self._metrics.schema_changes = -1
        self.is_unreviewed = True
        self._use_caps()

    def _use_caps(self) -> None:
        """Find the features that some account may have a cap for."""
        uids = {
            one.uid for one in self.features if one.feature.caps or (one.plan and one.plan.allowance.caps)
        }
        uids |= {
            uid for caps in self.account_caps.by_account.values() for uid in caps
        } | self.subscriptions.capped
        if uids and self.caps is None and self.feature_log:
            self.caps = Caps(self.tables, self.subscriptions, self.account_caps, self._salt)
        if self.caps is not None:
            self.caps.use_features(self.features, uids, is_exact=self._has_exact_caps)

    def restore_counts(self, counts: Rows, texts: Bytes) -> None:
        """Take the counts of a checkpoint. They may be of caps that were removed since."""
        self.caps = Caps(self.tables, self.subscriptions, self.account_caps, self._salt)
        self.caps.counts.fill(counts, texts)
        self._use_caps()

    def _follow_caps(self, account: int, uids: set[int]) -> None:
        """Take notice that an account's caps may have changed; `uids` are those of features with caps."""
        places = {
            place
            for place in map(self.place_of, uids)
            if place >= 0 and self.features[place].books and not self.features[place].deleted
        }
        if not places <= (frozenset() if self.caps is None else self.caps.places):
            self._use_caps()
        if self.caps is not None:
            self.caps.forget(account, self.caps.places)

    def move_to(self, now_ns: int) -> None:
        """Have the features' windows and months contain an instant."""
        self._rows.move_to(now_ns)

    def count_reservations(self, account: int, place: int, now_ns: int) -> bool:
        """Count an account's reservations towards its caps, until `Caps.end_judging`. Return whether it has any."""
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

    def take_schema(self, schemas: SchemaTable, before: Sources, offset: int) -> None:
        """Make recounts due for the loads that the SCHEMA record at an offset has applied or reverted; `before` is `sources` without it."""
        self.learn(schemas)
        self.urgent = {}
        if switched := before.applied ^ self.sources.applied:
            usages = self.tables.usages
            usages = usages[np.isin(usages["source"], list(switched))]
            chains = zip(usages["account"].tolist(), usages["feature"].tolist(), strict=True)
            self.urgent = dict.fromkeys(chains)
            firsts = [core.first_grant(self.tables.native, account, place) for account, place in self.urgent]
            self.tables.make_stale(offset, np.array(firsts, np.int64))

    @property
    def sources(self) -> Sources:
        """The loads, as of the last call of `learn`."""
        return self._metrics.sources

    def unmeasured_ns(self, place: int) -> int:
        """Return the instant before which events may have been stored that a feature's usage rows lack, as of the last call of `learn`."""
        return int(self._rows.array[place, Feature.UNMEASURED_NS])

    def _payload_uses(self, schemas: SchemaTable, slots: Ints) -> Uses:
        self.learn(schemas)
        return self._metrics.of_payload(schemas, slots)

    def has_grants(self, schemas: SchemaTable, slots: Ints) -> bool:
        """Say whether some of a payload's metrics have grants as events."""
        return bool(self.features) and self._payload_uses(schemas, slots).has_grants

    # ------------------------------------------------------------ for the judge

    def learn(self, schemas: SchemaTable) -> bool:
        """Know all metrics of the partition; return whether there is any feature."""
        if self.features and self._metrics.schema_changes != schemas.changes:
            self._metrics.learn(
                self.features, [record for _, record in self.feature_log], self.versions, schemas
            )
            self.tables.use(**draw_tables(self._metrics.draws, schemas.count)._asdict())
            offsets: dict[
                int, list[int]
            ] = {}  # by place, of the first records of its metrics and their loads
            for slot, usage in self.usage_slots(schemas).items():
                for rate in self.versions.rates[usage.metric_uid]:
                    offsets.setdefault(rate.place, []).append(schemas.offsets_of(slot)[0])
            for place, beginning in self.versions.beginnings.items():
                has_earlier = not beginning.has_opening and any(
                    offset < beginning.offset for offset in offsets.get(place, ())
                )
                self._rows.array[place, Feature.UNMEASURED_NS] = beginning.append_ns if has_earlier else 0
        return bool(self.features)

    def usage_slots(self, schemas: SchemaTable, place: int | None = None) -> dict[int, UsageSlot]:
        """Return the metrics that have ever drawn on a recounted feature, or on any, and their loads, by slot."""
        found = {}
        for uid, rates in self.versions.rates.items():
            if any(place in {None, rate.place} for rate in rates) and (slot := schemas.slot_of_uid(uid)) >= 0:
                found[slot] = own = UsageSlot(uid, OWN, aggregation(schemas, slot).has_values)
                found |= {load: own._replace(source=load + 1) for load in loads_of(schemas, slot)}
        return found

    def lacks_feature(self, schemas: SchemaTable, slots: Ints) -> bool:
        """Say whether one of a payload's metrics neither draws on a feature that is known here, nor has its grants."""
        return not self.features or not self._payload_uses(schemas, slots).is_complete

    def drawing(self, slot: int) -> Drawing | None:
        """Return how a metric's events use a feature up; None if they don't."""
        return self._metrics.drawing.get(slot)

    def drawing_at(self, slot: int, time_ns: int) -> Drawing:
        """Return `drawing` of a metric that draws, with the rate that held at an instant if that was one of the same feature."""
        present = self._metrics.drawing[slot]
        _, place, draw = next(
            rate for rate in reversed(self._metrics.draws[slot].rates) if rate[0] <= max(time_ns, 0)
        )
        return present._replace(draw=draw) if place == present.place and draw is not None else present

    def holder_of(self, slot: int) -> int:
        """Return the feature whose grants are a metric's events, -1 for another metric."""
        return self._metrics.holders.get(slot, -1)

    def standing(self, account: int, place: int, append_ns: int, time_ns: int) -> Standing:
        """Return what an account has of a feature for an event of some time."""
        self._rows.move_to(append_ns)
        core.left(self.tables.native, account, place, append_ns, self._room)
        left, resets_ns, over, overage_max = self._room.tolist()
        held = self.reservations.total(account, place, append_ns) if self.reservations else 0
        if append_ns < resets_ns and append_ns <= time_ns:
            return Standing(left, resets_ns, over, overage_max, held)
        # A window is over, and no event has begun the next one; or the event is late.
        has_books = self.features[place].books is not None
        found = standing_of(self.balances(account, place, append_ns), append_ns, time_ns, has_books=has_books)
        return found._replace(held=held) if found.reach & PRESENT else found

    def standings(
        self, accounts: npt.NDArray[np.uint64], places: Ints, append_ns: int
    ) -> list[Standing | None]:
        """Return `standing` for events of the present, by one call of the core; None where `standing` has to work it out."""
        self._rows.move_to(append_ns)
        rooms = np.zeros((len(places), 4), np.int64)
        core.lefts(self.tables.native, accounts, places, len(places), append_ns, rooms)
        found = [
            Standing(left, resets_ns, over, most) if append_ns < resets_ns else None
            for left, resets_ns, over, most in rooms.tolist()
        ]
        if self.reservations:
            for at, (account, place, one) in enumerate(
                zip(accounts.tolist(), places.tolist(), found, strict=True)
            ):
                if one is not None and (held := self.reservations.total(account, place, append_ns)):
                    found[at] = one._replace(held=held)
        return found

    def balances(self, account: int, place: int, now_ns: int) -> list[Balance]:
        """Return what an account has of a feature at an instant, which is not before the last record."""
        return balances_of(
            map(self.tables.grant, self.tables.chain(account, place)), self.windows(account, place), now_ns
        )

    def renewal(self, account: int, place: int, now_ns: int) -> int:
        """Return `renewal_of` for an account, such as the end of its trial or the start of its next plan."""
        grants = map(self.tables.grant, self.tables.chain(account, place))
        if any(
            now_ns < int(grant[edge]) < TIME_END_NS
            for grant in grants
            for edge in ("starts_ns", "expires_ns")
        ):
            return renewal_of(self.balances(account, place, now_ns), now_ns)
        return TIME_END_NS

    def windows(self, account: int, place: int, kept: Callable[[int], int] | None = None) -> GrantWindows:
        """Return the windows of an account's grants of a feature. `kept` replaces that of `AccountPlans`."""
        plans = None
        if self.subscriptions.of(account):
            plans = AccountPlans(
                lambda key: self.plan_grants(account, place)[key],
                partial(self.notes.carried, account, place),
                kept
                or (
                    lambda key: (
                        kept_usage(self, account, place, key) if self._has_usage(account, place) else 0
                    )
                ),
            )
        return GrantWindows(self.features[place], self.billings.months_of(account), plans)

    def _has_usage(self, account: int, place: int) -> bool:
        """Return whether a recount of an account, which has some row of the feature, may find usage."""
        beginning, first = (
            self.versions.beginnings.get(place),
            core.first_grant(self.tables.native, account, place),
        )
        return beginning is not None and (beginning.has_opening or bool(self.tables.annexes[first]["usage"]))

    def plan_grants(self, account: int, place: int) -> dict[int, PlanGrant]:
        """Return by key the grants of a feature that follow from an account's subscriptions."""
        return grants_of(self.subscriptions.of(account), self.subscriptions.plans, self.features[place].uid)

    def month_of(self, account: int, place: int, time_ns: int) -> Period:
        """Return an account's month that has an instant, as the books of a feature have it."""
        return self.billings.months_of(account).month_at(
            time_ns, partial(month_of, zone=self.features[place].zone)
        )

    def months_of(self, first: int) -> Iterator[tuple[int, int, int, int, int]]:
        """Yield the months of the chain that a grant begins: start, end, included, over, and the overage under a hard limit."""
        row = int(self.tables.annexes[first]["month"]) - 1
        while row >= 0:
            _, start_ns, end_ns, included, over, hard, _, _, _, following = self.tables.months[row].item()
            yield start_ns, end_ns, number_of(included), number_of(over), hard
            row = following - 1

    @property
    def has_work(self) -> bool:
        """Whether the leader may have postings or recounts to write. There is a feature."""
        return bool(self.postings or self.tables.counters.item(LedgerCounters.HAS_STALE))

    def is_stale(self, account: int, place: int) -> bool:
        """Return whether the recount of an account's feature is due."""
        first = core.first_grant(self.tables.native, account, place)
        return (
            first >= 0 and place in self.versions.beginnings and bool(self.tables.annexes[first]["is_stale"])
        )

    def stale(self) -> list[tuple[int, int]]:
        """Return all accounts whose recounts are due, each with the place of the feature."""
        if not self.features or not self.tables.counters[LedgerCounters.HAS_STALE]:
            return []
        grants = self.tables.grants[np.flatnonzero(self.tables.annexes["is_stale"])]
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
        """Return the accepted events of a payload's grants metrics; `adds` as for `read_grants`."""
        return read_grants(
            data, columns, slots, verdicts, self._metrics.holders, self.features, append_ns, adds=adds
        )

    def judge_new(self, data: Bytes, columns: Ints, found: GrantEvents, verdicts: Bytes) -> None:
        """Refuse events that make grants without an id or an amount, or that an account has already."""
        new = found.pattern_of >= 0
        events, pattern_of = found.events[new], found.pattern_of[new]
        core.judge_grants(
            data, columns, events, pattern_of, len(events), found.patterns, self.tables.native, verdicts
        )

    def needs_raw_events(self, account: int, place: int, starts_ns: int) -> bool:
        """Return whether the recount for a grant that starts at an instant would have to measure the usage of that time."""
        if starts_ns < min(self.unmeasured_ns(place), self.measured_ns(account, place) or TIME_END_NS):
            return True
        first = core.first_grant(self.tables.native, account, place)
        return first >= 0 and any(
            row.start_ns < starts_ns <= row.last_ns for row in usage_rows(self.tables, first)
        )

    def find(self, account: int, place: int, key: npt.NDArray[np.uint64]) -> int:
        """Return the row of a grant, -1 if the account has none with this key."""
        grants = self.tables.grants
        return next(
            (row for row in self.tables.chain(account, place) if (grants[row]["id"] == key).all()), -1
        )

    # ------------------------------------------------------------ taking records in

    def take(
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
        """Take an event batch of the log: its accepted events make grants, use them up, or void events that did.

        `version` is that of the log's rules there: see `fold.rules`.
        """
        slots = schemas.metrics_of(data, columns).slots
        self.urgent = {}
        draws, has_voids, has_grants, posts, _ = self._payload_uses(schemas, slots)
        if posts and verdicts is None:
            producer, sequence, *_ = CHUNK_ENTRY.unpack_from(data.data, int(columns[C_CHUNK_TABLE]))
            if producer == PRODUCER:
                self.postings.note_posted(base_offset, sequence)
        gives_back, is_exact = version >= GIVING_BACK, version >= EXACT_GIVING_BACK
        has_voids &= gives_back
        if not draws and not has_grants and not has_voids:
            return
        self._rows.move_to(append_ns)
        kept = np.zeros(columns[C_EVENTS], np.int64) if has_voids else None
        if kept is not None:
            # First: an event that is amended in this record may use what it gives back.
            for voided in voided_events(data, columns, slots, verdicts, self._metrics.voids):
                if self._take_void(voided, schemas, base_offset, append_ns):
                    continue
                amended = self._amended(voided, data, columns, slots, append_ns)
                cost = cost_of(voided, self.feature_log, schemas)
                stays = self._give_back(voided, cost, amended, base_offset, append_ns, is_exact=is_exact)
                if stays:
                    kept[voided.amended] = stays
        found = (
            self.grant_events(data, columns, slots, verdicts, append_ns, adds=gives_back)
            if has_grants
            else None
        )
        if draws and self.caps is not None:
            settled = self._settled(data, columns, found) if found is not None and self.reservations else ()
            self.caps.count(data, columns, slots, verdicts, base_offset, append_ns, settled)
        done = 0
        if found is not None:
            first = 0
            while first < len(found.events):
                event = int(found.events[first])
                if draws:
                    self._draw(data, columns, slots, verdicts, kept, done, event, base_offset, append_ns)
                    done = event + 1
                if found.pattern_of[first] < 0:
                    single = read_event(data, columns, event)
                    place = int(found.places[first])
                    self._take_other(single, place, base_offset, append_ns, is_exact=is_exact)
                    first += 1
                    continue
                end = first + 1 if draws else found.run_from(first)
                self._make_grants(data, columns, found, first, end, base_offset, append_ns)
                first = end
        if draws:
            self._draw(
                data, columns, slots, verdicts, kept, done, int(columns[C_EVENTS]), base_offset, append_ns
            )

    def _settled(self, data: Bytes, columns: Ints, found: GrantEvents) -> Iterator[tuple[int, int, bytes]]:
        """Yield the ranges of a payload's events that settle a reservation with properties, each with these properties."""
        first = -1
        for at in np.flatnonzero(found.pattern_of < 0).tolist():
            position, place = int(found.events[at]), int(found.places[at])
            event = read_event(data, columns, position)
            properties = parse_properties(event.properties)
            if first >= 0 and (ended := ended_by(properties)):
                key = key_of(event.account, self.features[place].uid, ended).tobytes()
                if (held := self.reservations.of(event.account, place).get(key)) and held.properties:
                    yield first, position, held.properties
            first = position if "used" in properties else -1

    def take_change(self, change: LedgerChange, offset: int, append_ns: int) -> None:
        """Take the LEDGER record at an offset."""
        self._rows.move_to(append_ns)
        if isinstance(change, SetBilling):
            self._set_billing(change, offset, append_ns)
        elif isinstance(change, SubscriptionChanges):
            self._take_subscriptions(change, offset, append_ns)
        elif isinstance(change, SetCaps):
            former = self.account_caps.of(change.account, change.feature)
            self.account_caps.put(change.account, change.feature, change.caps, offset)
            self._follow_caps(change.account, {change.feature})
            if self.caps is not None and (place := self.place_of(change.feature)) >= 0:
                self.caps.release(change, former, place, offset, append_ns)
        elif isinstance(change, Recount):
            if (place := self.place_of(change.feature)) in self.versions.beginnings:
                for recount in change.accounts:
                    take_recount(self, place, recount, offset)
                self._review(
                    [one.account for one in change.accounts if one.is_final],
                    place,
                    offset,
                    append_ns,
                    arms=False,
                )
        elif not isinstance(change, Review):
            if self.features:
                self.postings.note_posted(offset, change.end)
        elif (place := self.place_of(change.feature)) >= 0:
            self._review(change.accounts, place, offset, append_ns)

    def take_correction(self, step: Step, offset: int, append_ns: int) -> Charges:
        """Take the step of a correction at an offset. Return the changes of `Step.refunded`."""
        self.urgent = {}
        if not step.given_back and not step.used_again and not step.charged:
            return []
        self._rows.move_to(append_ns)
        for account, uid, source, time_ns, precedes, cost in unpacked(step.charged, Charged.WORDS).tolist():
            if (place := self.place_of(uid)) in self.versions.beginnings and 0 <= time_ns <= append_ns:
                charge = Charge(place, source, time_ns, cost, bool(precedes))
                self._add_cost(account & limits.ACCOUNT_ID_MAX, charge, offset, append_ns)

        def give_back(event: Voided, cost: Cost) -> None:
            self._give_back(event, cost, None, offset, append_ns, is_exact=True)

        def draw(event: Voided, cost: Cost) -> None:
            place = self.place_of(cost.uid)
            use = (
                event.account,
                place,
                cost.amount,
                min(event.time_ns, event.stored_ns),
                event.offset,
                offset,
                append_ns,
            )
            if cost.amount > 0 and not self.features[place].deleted:
                self._complete(lambda: core.draw_cost(self.tables.native, *use), offset, append_ns)

        return CorrectedUses(self, offset, append_ns, give_back, draw).take(step)

    def _take_void(self, voided: Voided, schemas: SchemaTable, offset: int, append_ns: int) -> bool:
        """Take a voided event's cost out of the usage rows. Return False where the event has used a feature that isn't recounted."""
        value = voided.value if aggregation(schemas, voided.slot).has_values else 1
        uid, times = int(schemas.uids[voided.slot]), (voided.time_ns, voided.stored_ns)
        charge = self.versions.charge_of(Usage(uid, OWN, voided.offset, *times, value, voided.properties))
        if charge is not None:
            if self.caps is not None and charge.place in self.caps.places:
                self.caps.refund(voided, charge.place, charge.cost, offset, append_ns)
            self._add_cost(voided.account, charge._replace(cost=-charge.cost), offset, append_ns)
        earlier = cost_of(voided, self.feature_log, schemas)
        return earlier is None or earlier.uid in self.beginnings

    def _add_cost(self, account: int, charge: Charge, offset: int, append_ns: int) -> None:
        place, source, time_ns, cost, precedes_feature = charge
        if precedes_feature and not 0 < self.measured_ns(account, place) <= max(time_ns, 1):
            return
        if (account, place) not in self.urgent:
            self._review([account], place, offset, append_ns)
        use = account, place, source, cost, time_ns, offset, append_ns
        self._complete(lambda: core.add_cost(self.tables.native, *use), offset, append_ns)
        self.urgent[account, place] = None

    def measured_ns(self, account: int, place: int) -> int:
        """Return from which event time on an account's usage rows have the events that were stored before a feature; 0: they have none."""
        first = core.first_grant(self.tables.native, account, place)
        return 0 if first < 0 else int(self.tables.annexes[first]["measured_ns"])

    def _set_billing(self, change: SetBilling, offset: int, append_ns: int) -> None:
        account, is_first = change.account, not self.billings.rows_of(change.account)
        self.billings.add(offset, account, change.from_ns, change.day, change.zone, change.set_ns)
        self.urgent = {}
        if self.features:
            self.tables.use(billings=self.billings.native)
        for place, record in enumerate(self.features):
            if record.books is None or not (rows := list(self.tables.chain(account, place))):
                continue
            if is_first:
                move_to_billing(self.tables, rows, self.windows(account, place), change.from_ns, offset)
            if place in self.versions.beginnings:
                self._note_windows(rows if is_first else [], change.from_ns, offset)
                self._make_stale(rows[0], offset)
            if is_first:
                self._review([account], place, offset, append_ns)

    def erase(self, accounts: list[int], offset: int, append_ns: int) -> None:
        """End the subscriptions of the accounts that the record at an offset erases, and remove the values that caps know of them."""
        for account in accounts:
            self.account_caps.erase(account, offset)
            for place in range(len(self.features)) if self.reservations else ():
                for key, held in list(self.reservations.of(account, place).items()):
                    if held.properties:
                        self.reservations.put(offset, account, place, key, held._replace(properties=b""))
        if self.caps is not None:
            self.caps.erase(accounts, offset)
        changes = [
            change for account in accounts for change in self.subscriptions.endings(account, append_ns + 1)
        ]
        if changes:
            self.take_change(SubscriptionChanges(changes), offset, append_ns)

    def _take_subscriptions(self, record: SubscriptionChanges, offset: int, append_ns: int) -> None:
        self.urgent = {}
        if record.billing is not None:
            self._set_billing(record.billing, offset, append_ns)
        if record.plan is not None:
            self.subscriptions.add_plan(record.plan, offset)
        plans = self.subscriptions.plans
        for change in record.changes:
            if any(phase.plan and (phase.plan, phase.version) not in plans for phase in change.phases):
                raise RemoteProtocolError(
                    f"the subscription at offset {offset} names a plan that isn't in the log"
                )
            account, group = change.account, change.group
            before = self.subscriptions.of(account).get(group, ())
            phases = [*phases_from(before, change.from_ns - 1), *change.phases]
            uids = sorted({uid for phase in phases for uid in features_of(phase, plans)})
            places = [
                place for place in map(self.place_of, uids) if place >= 0 and not self.features[place].deleted
            ]
            for place in places:
                self._review([account], place, offset, append_ns)
            self.subscriptions.change(change, offset)
            self._follow_caps(account, self.subscriptions.capped)
            after = self.subscriptions.of(account)[group]
            for place in places:
                old, new = (
                    grants_of_group(group, one, plans, self.features[place].uid) for one in (before, after)
                )
                if old != new:
                    self._follow_plans(change, place, old, new, offset, append_ns)

    def _follow_plans(
        self,
        change: TimelineChange,
        place: int,
        old: list[PlanGrant],
        new: list[PlanGrant],
        offset: int,
        append_ns: int,
    ) -> None:
        """Change an account's plan grants of a feature. A recount is due unless only their terms change, from now on."""
        account, tables = change.account, self.tables
        PlanRows(tables, self.notes, account, place, offset).follow(
            old, new, change.from_ns, GrantWindows(self.features[place])
        )
        is_backdated = change.from_ns < append_ns and place in self.versions.beginnings
        if is_backdated or (not same_rows(old, new) and self._has_usage(account, place)):
            self._make_stale(core.first_grant(tables.native, account, place), offset)
        self._review([account], place, offset, append_ns)

    def _note_windows(self, rows: Iterable[int], from_ns: int, offset: int) -> None:
        """Note the windows of some grants that have kept their ends, though the account's first billing begins before these."""
        for grant in map(self.tables.grant, rows):
            account, place = int(grant["account"]), int(grant["feature"])
            start_ns, end_ns = int(grant["window_start"]), int(grant["window_end"])
            if (
                self.windows(account, place).every_of(grant) in {"day", "month"}
                and start_ns < from_ns < end_ns
            ):
                made = DEFAULT if grant["every"] == EVERY_DEFAULT else int(grant["offset"])
                self.notes.add(KeptWindow(offset, account, place, made, start_ns, end_ns))

    def _make_stale(self, first: int, offset: int) -> None:
        self.tables.make_stale(offset, np.array([first], np.int64))
        self.urgent[int(self.tables.grants[first]["account"]), int(self.tables.grants[first]["feature"])] = (
            None
        )

    def _draw(
        self,
        data: Bytes,
        columns: Ints,
        slots: Ints,
        verdicts: Bytes | None,
        kept: Ints | None,
        first: int,
        last: int,
        base_offset: int,
        append_ns: int,
    ) -> None:
        tables = self.tables
        try:
            while (
                first := core.draw_events(
                    data, columns, verdicts, first, last, base_offset, append_ns, slots, kept, tables.native
                )
            ) < last:
                self._serve_need(base_offset, append_ns)
        finally:
            if self._outlines.is_in_use:
                self._outlines.forget()

    def _complete(self, step: Callable[[], bool], offset: int, append_ns: int) -> None:
        """Repeat a call of the core until the core needs nothing more."""
        try:
            while not step():
                self._serve_need(offset, append_ns)
        finally:
            if self._outlines.is_in_use:
                self._outlines.forget()

    def _review(
        self, accounts: npt.ArrayLike, place: int, offset: int, append_ns: int, *, arms: bool = True
    ) -> None:
        """Post alerts for the marks of a feature that accounts have reached; with `arms`, arm those again that are ahead."""
        record = self.features[place]
        if record.deleted or not record.feature.has_marks:
            return
        numbers, done = np.asarray(accounts, np.uint64), 0
        while (
            done := core.review_books(
                self.tables.native, numbers, done, len(numbers), place, offset, append_ns, arms
            )
        ) < len(numbers):
            self._serve_need(offset, append_ns)

    def _serve_need(self, offset: int, append_ns: int) -> None:
        """Make the window, the month, the terms or the room for which the core has stopped."""
        tables = self.tables
        counters = tables.counters
        row, time_ns = counters.item(LedgerCounters.NEED), counters.item(LedgerCounters.NEED_NS)
        source = counters.item(LedgerCounters.NEED_SOURCE)
        counters[LedgerCounters.NEED] = counters[LedgerCounters.NEED_SOURCE] = -1
        if row < 0:
            tables.enlarge()
        elif source >= 0:
            self._outlines.serve(row)
        elif time_ns < 0:
            self._renew(row, offset, append_ns)
        else:
            month = self.month_of(
                int(tables.grants[row]["account"]), int(tables.grants[row]["feature"]), time_ns
            )
            core.add_month(tables.ready(), offset, row, month.start_ns, month.end_ns)

    def _renew(self, row: int, offset: int, append_ns: int) -> None:
        """Begin the window of a grant that contains a record's append time; with books the last one, if the grant has expired."""
        grant = self.tables.grant(row)
        account, place = int(grant["account"]), int(grant["feature"])

        def kept(_: int) -> int:  # a record's meaning mustn't depend on the replay, so the leader recounts
            if self._has_usage(account, place):
                self._make_stale(core.first_grant(self.tables.native, account, place), offset)
            return 0

        windows = self.windows(account, place, kept)
        renewed = windows.renewed if self.features[place].books is None else windows.latest
        PlanRows(self.tables, self.notes, account, place, offset).write(
            row, windows, renewed(grant, append_ns)
        )

    def _make_grants(
        self,
        data: Bytes,
        columns: Ints,
        found: GrantEvents,
        first: int,
        end: int,
        offset: int,
        append_ns: int,
    ) -> None:
        places, events = found.places[first:end], found.events[first:end]
        reviewed = {
            place: account_numbers(data, columns)[events[places == place]]
            for place in sorted(set(places.tolist()))
            if self.features[place].feature.has_marks
        }
        for place, accounts in reviewed.items():
            self._review(accounts, place, offset, append_ns)
        while first < end:
            first = core.make_grants(
                data,
                columns,
                found.events,
                found.pattern_of,
                first,
                end,
                found.patterns,
                offset,
                self.tables.ready(),
            )
        for place, accounts in reviewed.items():
            self._review(accounts, place, offset, append_ns)
        # Whoever tops an account up expects its new balance, even right after a late event's recount.
        if self.tables.counters.item(LedgerCounters.HAS_STALE) and len(events) <= _URGENT_GRANTS_MAX:
            chains = zip(account_numbers(data, columns)[events].tolist(), places.tolist(), strict=True)
            self.urgent |= dict.fromkeys(chain for chain in chains if self.is_stale(*chain))

    def _take_other(
        self, event: SingleEvent, place: int, offset: int, append_ns: int, *, is_exact: bool
    ) -> None:
        """Take an event that changes a grant, or that begins or ends a reservation."""
        record, properties = self.features[place], parse_properties(event.properties)
        if ended := ended_by(properties):
            key = key_of(event.account, record.uid, ended).tobytes()
            self.reservations.put(offset, event.account, place, key, None)
        elif hold := hold_of(properties):
            key = key_of(event.account, record.uid, event.id).tobytes()
            self.reservations.put(
                offset,
                event.account,
                place,
                key,
                Held(hold.amount, append_ns + hold.for_ns, property_set(hold.properties.items())),
            )
        elif (terms := terms_of(event.value, properties)) is not None and terms.changes:
            row = self.find(event.account, place, key_of(event.account, record.uid, terms.changes))
            if row >= 0:
                self._review([event.account], place, offset, append_ns)
                if terms.revised:
                    self._revise(row, terms.revised, offset)
                else:
                    self._change(row, terms, offset, append_ns, is_exact=is_exact)
                self._review([event.account], place, offset, append_ns)

    def _amended(
        self, voided: Voided, data: Bytes, columns: Ints, slots: Ints, append_ns: int
    ) -> Amended | None:
        """Return the event of a payload that is stored in place of a voided one, if it draws on a feature."""
        drawing = self._metrics.drawing.get(voided.slot)
        if (
            voided.amended < 0
            or drawing is None
            or slots[metric_numbers(data, columns)[voided.amended]] != voided.slot
        ):
            return None
        event, time_ns = read_event(data, columns, voided.amended), read_time(data, columns, voided.amended)
        cost = event_cost(
            drawing.draw, event.value, parse_properties(event.properties), counts=drawing.counts
        )
        return (
            Amended(append_ns if time_ns == TIME_ABSENT else min(time_ns, append_ns), cost)
            if event.account == voided.account
            else None
        )

    def _give_back(
        self,
        voided: Voided,
        cost: Cost | None,
        amended: Amended | None,
        offset: int,
        append_ns: int,
        *,
        is_exact: bool,
    ) -> int:
        """Give back what a voided event had used. Return the part that stays for the amended event."""
        place = -1 if cost is None else self.place_of(cost.uid)
        if cost is None or place < 0:
            return 0
        if amended is not None and self._metrics.drawing[voided.slot].place != place:
            amended = None  # the metric draws on another feature by now
        account, kept = voided.account, 0
        self._review([account], place, offset, append_ns)
        rows = list(self.tables.chain(account, place))
        if cost.has_books:
            kept = give_back_with_books(
                self.tables,
                rows,
                self.windows(account, place),
                voided,
                cost.amount,
                offset,
                append_ns,
                amended,
            )
        else:
            give_back(self.tables, rows, voided, cost.amount, offset, append_ns, is_exact=is_exact)
        self._review([account], place, offset, append_ns, arms=False)
        return kept

    def _change(self, row: int, terms: Terms, offset: int, append_ns: int, *, is_exact: bool) -> None:
        if append_ns >= self.tables.grants[row]["window_end"]:
            self._renew(row, offset, append_ns)
        self._note_terms(row, offset, append_ns)
        grant = self.tables.keep_grant(offset, row)
        if terms.amount is not None:
            grant["amount"] = terms.amount
        if terms.overage_max is not None:
            grant["overage_max"] = terms.overage_max
        if terms.expires_ns is not None:
            # Events used the grant until now, also where the change names an earlier end: a voided one gives back to this grant alone.
            was_until_ns = min(int(grant["expires_ns"]), append_ns)
            grant["expires_ns"] = max(terms.expires_ns, was_until_ns) if is_exact else terms.expires_ns

    def _revise(self, row: int, difference: int, offset: int) -> None:
        """Change the amount with which a grant was made, for as long as that amount has held."""
        grant = self.tables.keep_grant(offset, row)
        account, place, made = int(grant["account"]), int(grant["feature"]), int(grant["offset"])
        former = [one for one in self.notes.former_terms(account, place) if one.grant == made]
        same = list(takewhile(lambda one: one.amount == former[0].amount, former))
        if same:
            self.notes.add(Revised(offset, account, place, made, same[-1].until_ns, difference))
        if len(same) == len(former) and all(one.amount == grant["amount"] for one in same):
            grant["amount"] = revised_amount(int(grant["amount"]), difference)
        if place in self.versions.beginnings:
            self._make_stale(core.first_grant(self.tables.native, account, place), offset)

    def _note_terms(self, row: int, offset: int, append_ns: int) -> None:
        """Note the terms of a grant that is about to change, for recounts."""
        grant = self.tables.grant(row)
        account, place = int(grant["account"]), int(grant["feature"])
        if place not in self.versions.beginnings:
            return
        terms = (int(grant[name]) for name in ("amount", "overage_max", "expires_ns"))
        self.notes.add(FormerTerms(offset, account, place, int(grant["offset"]), append_ns, *terms))
        first = core.first_grant(self.tables.native, account, place)
        self.tables.keep_grant(offset, first)["changed_ns"] = append_ns
        if core.has_usage_from(self.tables.native, first, append_ns):  # of this very record
            self._make_stale(first, offset)

    # ------------------------------------------------------------ committed records, and lost leaderships

    @property
    def change_bytes(self) -> int:
        """The memory of the rows that are saved until their records are folded."""
        if not self.feature_log:
            return 0
        return self.tables.change_bytes + (0 if self.caps is None else self.caps.counts.change_bytes)

    def settle(self, end_offset: int, append_ns: int) -> None:
        """Forget the rows as they were before the committed records below an offset; the last one was appended at `append_ns`."""
        self.subscriptions.settle(end_offset)
        if self.caps is not None:
            self.account_caps.settle(end_offset)
            self.caps.counts.settle(end_offset, append_ns)
        if self.feature_log:
            self.reservations.settle(end_offset, append_ns)
            self.tables.settle(end_offset)
            self.postings.settle(end_offset)

    def take_back(self, applied: int) -> None:
        """Take back the changes of the records from an offset on."""
        self.billings.take_back(applied)
        self.subscriptions.take_back(applied)
        self.account_caps.take_back(applied)
        if self.caps is not None:
            self.caps.counts.take_back(applied)
        if not self.feature_log:
            return
        self.reservations.take_back(applied)
        self.postings.take_back(applied)
        self.tables.take_back(applied)
        self.feature_log = [(offset, record) for offset, record in self.feature_log if offset < applied]
        self.feature_times = {
            offset: time_ns for offset, time_ns in self.feature_times.items() if offset < applied
        }
        self.beginnings = {uid: one for uid, one in self.beginnings.items() if one.offset < applied}
        self.notes.take_back(applied)
        self.urgent = {}
        self._use_features()
        self.openings = self.openings.only([self.place_of(uid) for uid in self.beginnings])


def key_of(account: int, uid: int, identifier: bytes) -> npt.NDArray[np.uint64]:
    """Return the key of the id of an account's grant or reservation; `uid` is the feature's."""
    key = np.zeros(2, np.uint64)
    core.blake2b_128(account, uid, identifier, len(identifier), key)
    return key
