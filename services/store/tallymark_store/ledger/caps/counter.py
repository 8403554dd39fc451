"""Counts events towards their accounts' caps, and judges takes by them (ADR 38)."""

from __future__ import annotations

import struct
from collections.abc import Iterable, Sequence
from typing import Final, NamedTuple

import msgspec
import numpy as np
import numpy.typing as npt

from tallymark_core.layouts import CapState, LedgerCounters
from tallymark_core.library import core
from tallymark_protocol import limits
from tallymark_protocol.chunks.payload import C_EVENTS
from tallymark_protocol.definitions.features import FeatureRecord
from tallymark_protocol.messages import CapRefusal, CapRefusalReason, CapRoom
from tallymark_protocol.model import Cap
from tallymark_protocol.periods.boundaries import Period
from tallymark_store.fold.metrics.billing_days import BillingDays
from tallymark_store.fold.rules import NEVER
from tallymark_store.ledger.caps.counts import TENTATIVE, TEXT_ASSIGNED, Counts, has_shape
from tallymark_store.ledger.caps.legacy_budgets import BudgetUpgrade, in_billing_months, without_budget_alerts
from tallymark_store.ledger.caps.sources import AccountCaps, AlertLabel, EffectiveCap, caps_of
from tallymark_store.ledger.caps.tables import RULE_BYTES, CapRules, digest_shape
from tallymark_store.ledger.records import OwnCap, SetCaps
from tallymark_store.ledger.rules.cap_months import PlanMonth
from tallymark_store.ledger.rules.terms import Calendar
from tallymark_store.ledger.storage.arrays import Bytes, Ints
from tallymark_store.ledger.storage.pending_events import CAP
from tallymark_store.ledger.storage.subscriptions import Subscriptions
from tallymark_store.ledger.storage.tables import Tables

# The results of the core's cap functions. `_REFUSAL_REASONS` and `_pack_request` mirror the core as well.
_NEED_RULES, _NEED_CAPACITY, _REFUSED = 1, 2, 3
_REFUSAL_REASONS: Final[tuple[CapRefusalReason, ...]] = ("full", "too_large", "missing", "late", "values")
_pack_request: Final = struct.Struct("<Q7q").pack
_NO_ACCOUNT: Final = -1
LOAD_OFFSET: Final = -1  # stands for the offset of an event that came in a load
_REBUILD_RULES_MIN: Final = 10_000  # with fewer rules than this, unused rules aren't dropped
# Replaced caps must add up to this many bytes before the encoded rules are rebuilt without them.
_REPLACED_BYTES_MIN: Final = 2 * 1024 * 1024


class CostChange(NamedTuple):
    """A change in the cost of a stored event, by a void, a correction or a reverted load."""

    account: int
    feature_index: int
    cost: int  # the difference; negative if the event now costs less
    time_ns: int
    stored_ns: int
    offset: int  # the event's offset, or LOAD_OFFSET
    properties: bytes = b""  # the event's encoded properties


class Caps:
    """Judges and counts usage by the caps of one ledger. It exists only once there is a cap.

    Args:
        tables: the ledger's rows.
        subscriptions: the accounts' subscriptions, whose plans may have caps.
        billings: the accounts' billing days.
        own: the caps that were set for single accounts.
        salt: the process's seed for hash tables.

    Attributes:
        counts: the counts of all caps.
        feature_indexes: the features for which any account may have a cap.
        has_v13_rules: whether the log has reached rules version 13.
    """

    def __init__(
        self, tables: Tables, subscriptions: Subscriptions, billings: BillingDays, own: AccountCaps, salt: int
    ) -> None:
        self.counts = Counts(salt)
        self.feature_indexes: frozenset[int] = frozenset()
        self._tables = tables
        self._subscriptions = subscriptions
        self._billings = billings
        self._own = own
        self._features: Sequence[FeatureRecord] = ()
        self.has_v13_rules = self._looks_ahead = False
        self._upgrade: BudgetUpgrade | None = None  # None before rules version 14
        self._rules = CapRules(has_v13_rules=False, has_v14_rules=False)
        self._replaced_bytes = 0  # the size of the accounts' own caps replaced since `_rules` was rebuilt
        self._assigned_ns = 0  # the latest instant for which an account was given cap rules
        self._rules_max = _REBUILD_RULES_MIN

    # ------------------------------------------------------------ which caps apply

    def switch_features(
        self,
        features: Sequence[FeatureRecord],
        uids: set[int],
        upgrade: BudgetUpgrade | None,
        *,
        has_v13_rules: bool,
        looks_ahead: bool = True,
    ) -> None:
        """Switch to new features, and invalidate every account's rules. `uids` are the features with caps."""
        self._features, self._upgrade, self.has_v13_rules = features, upgrade, has_v13_rules
        self._looks_ahead = looks_ahead
        self.feature_indexes = frozenset(
            feature_index
            for feature_index, one in enumerate(features)
            if one.uid in uids and one.tracking_uids and not one.deleted
        )
        self._rebuild_rules()
        for feature_index in sorted(self.feature_indexes):
            for account, caps in self._own.by_account.items():
                if features[feature_index].uid in caps:
                    self.invalidate_rules(account, [feature_index])

    def _rebuild_rules(self) -> None:
        self._rules = CapRules(has_v13_rules=self.has_v13_rules, has_v14_rules=self._upgrade is not None)
        self._assigned_ns = self._replaced_bytes = 0
        self.counts.state[CapState.GENERATION] += 1
        common = [
            self._encode_account_caps(_NO_ACCOUNT, feature_index, 0)[0]
            if feature_index in self.feature_indexes
            else -1
            for feature_index in range(len(self._features))
        ]
        self.counts.set_fields(common=np.array(common, np.int64), **self._rules.arrays)

    def invalidate_rules(self, account: int, feature_indexes: Iterable[int]) -> None:
        """Invalidate an account's rules for some features, so that the core asks for them again."""
        for feature_index in feature_indexes:
            self._assign_rules(account, feature_index, 0, 0)

    def free_replaced_caps(
        self, change: SetCaps, former: list[OwnCap], feature_index: int, offset: int, now_ns: int
    ) -> None:
        """Free the rules of an account's replaced caps, and end counts that only a customer's cap used."""
        replaced = [one for one in former if one not in change.caps]
        self._replaced_bytes += len(msgspec.msgpack.encode(replaced)) + RULE_BYTES * len(former)
        if self._replaced_bytes > max(_REPLACED_BYTES_MIN, self._rules.size // 2):
            self._rebuild_rules()
        shapes = {digest_shape(one.cap, change.feature) for one in replaced if one.by_customer}
        if not self.has_v13_rules or not shapes:
            return
        others: list[OwnCap | EffectiveCap] = [
            *change.caps,
            *self.effective_caps(change.account, feature_index, now_ns),
        ]
        if shapes := shapes - {digest_shape(one.cap, change.feature) for one in others}:
            rows = np.flatnonzero(self.counts.rows["account"] == np.uint64(change.account))
            own = self.counts.rows[rows]
            self.counts.set_ends(rows[np.any([has_shape(own, shape) for shape in shapes], axis=0)], 0, offset)

    def extend_counts(
        self, account: int, monthly: Iterable[Cap], month: Period, offset: int, now_ns: int
    ) -> None:
        """Let an account's counts of some caps last until the end of the `month` in which they began."""
        rows = np.flatnonzero(self.counts.rows["account"] == np.uint64(account))
        own = self.counts.rows[rows]
        rows = rows[
            (own["since_ns"] >= month.start_ns) & (own["end_ns"] > now_ns) & (own["end_ns"] < month.end_ns)
        ]
        if not len(rows):
            return
        # The numbers of a budget differ from its shape only in the digest's lower half.
        digests = [
            digest_shape(cap, feature.uid, PlanMonth(month, key)).hi
            for cap in {digest_shape(one, 0): one for one in monthly}.values()
            for feature in self._features
            for key in (0, month.start_ns)
        ]
        self.counts.set_ends(rows[np.isin(self.counts.rows["hi"][rows], digests)], month.end_ns, offset)

    def effective_caps(self, account: int, feature_index: int, now_ns: int) -> list[EffectiveCap]:
        """Return the caps of a feature that apply to an account."""
        return self.caps_and_expiry(account, feature_index, now_ns)[0]

    def window_at(self, account: int, feature_index: int, held: EffectiveCap, time_ns: int) -> Period:
        """Return a cap's window at any instant. A window from the first use starts at that instant."""
        if held.cap.every == "month":
            return held.month.period if held.month else self._billing_month(account, feature_index, time_ns)
        rule, found = self.encode_caps(feature_index, [held]), np.zeros(2, np.int64)
        core.find_cap_window(self.counts.native, self._tables.native, rule, account, time_ns, found)
        return Period(*found.tolist())

    def _billing_month(self, account: int, feature_index: int, time_ns: int) -> Period:
        return Calendar(self._billings.months_of(account), self._features[feature_index].zone).month_at(
            time_ns
        )

    def caps_and_expiry(
        self, account: int, feature_index: int, now_ns: int
    ) -> tuple[list[EffectiveCap], int]:
        """Return an account's caps at any instant, and the earliest time at which they may change."""
        record = self._features[feature_index]
        sources, upgrade = (record, self._subscriptions, self._billings), self._upgrade
        v14_ns = NEVER if upgrade is None else upgrade.append_ns
        own = self._own.of(account, record.uid)
        held, until_ns = caps_of(*sources, own, account, now_ns, v14_ns=v14_ns, looks_ahead=self._looks_ahead)
        if upgrade is None:
            return without_budget_alerts(in_billing_months(held)), until_ns
        if (
            any(one.is_budget and one.month for one in held)
            and self._billing_month(account, feature_index, now_ns).start_ns < upgrade.append_ns
        ):  # a budget that ran at the upgrade keeps its window
            own = self._own.caps_at_offset(account, record.uid, upgrade.offset)
            if any(one.is_budget for one in caps_of(*sources, own, account, v14_ns, v14_ns=v14_ns)[0]):
                held = in_billing_months(held)
        return held, until_ns

    def _encode_account_caps(self, account: int, feature_index: int, now_ns: int) -> tuple[int, int]:
        """Return the index of the first of an account's rules, and until when those rules are valid."""
        held, until_ns = self.caps_and_expiry(account, feature_index, now_ns)
        return self.encode_caps(feature_index, held), until_ns

    def _assign_rules(self, account: int, feature_index: int, rule: int, until_ns: int) -> None:
        while not core.assign_caps(self.counts.native, account, feature_index, rule, until_ns):
            self.counts.ensure_capacity()

    def _serve_core_request(self, need: int, offset: int, now_ns: int) -> None:
        """Supply what the core returned early to ask for: an account's cap rules, or more capacity."""
        state = self.counts.state
        self._queue_alerts(offset, now_ns)
        if need == _NEED_CAPACITY:
            self.counts.ensure_capacity()
            return
        if len(self._rules.held) > self._rules_max:  # rebuild, to drop the sets of rules that no account uses
            self._rules_max = _REBUILD_RULES_MIN + 4 * limits.CAPS_MAX * (
                len(self._own.by_account) + len(self._subscriptions.accounts)
            )
            self._rebuild_rules()
        account, feature_index = state[CapState.ACCOUNT] & limits.ACCOUNT_ID_MAX, state[CapState.FEATURE]
        self._assign_rules(account, feature_index, *self._encode_account_caps(account, feature_index, now_ns))
        self._assigned_ns = now_ns

    # ------------------------------------------------------------ takes

    def judge(
        self,
        account: int,
        feature_index: int,
        cost: int,
        over: int,
        time_ns: int,
        now_ns: int,
        properties: bytes,
        *,
        checks: bool,
        counts: bool,
    ) -> CapRefusal | None:
        """Check an event against the caps if `checks` is set, and return the refusal, if any.

        With `counts`, an event that isn't refused is counted tentatively, until `undo_tentative_counts`.
        `over` is the overage that the event adds, plus the overage of earlier events that aren't in the log
        yet.
        """
        if now_ns < self._assigned_ns:  # the clock was set back
            self._rebuild_rules()
        request = _pack_request(
            account,
            feature_index,
            min(cost, limits.VALUE_MAX),
            min(over, limits.VALUE_MAX),
            time_ns,
            now_ns,
            checks,
            counts,
        )
        while found := core.judge_caps(
            self.counts.native.address, self._tables.native.address, request, properties, len(properties)
        ):
            if found == _REFUSED:
                state = self.counts.state
                held = self._rules.held[state[CapState.RULE]]
                assert held is not None, "a rule has refused"
                cap = held.cap
                return CapRefusal(
                    cap.code,
                    _REFUSAL_REASONS[state[CapState.REASON] - 1],
                    state[CapState.RETRY_NS],
                    [*filter(None, [cap.per]), *cap.where],
                    None if state[CapState.LEFT] < 0 else state[CapState.LEFT],
                    cap.name,
                )
            self._serve_core_request(found, TENTATIVE, now_ns)
        return None

    @property
    def full_budget(self) -> int | None:
        """The lowest amount of the budgets that lacked room for the event that `judge` has just refused."""
        amount = self.counts.state[CapState.FULL_BUDGET]
        return None if amount < 0 else amount

    def add_uncounted_values(
        self,
        data: Bytes,
        columns: Ints,
        feature_indexes: list[int],
        now_ns: int,
        sizes: Ints,
        keys: npt.NDArray[np.uint64],
        *,
        with_short: bool = False,
    ) -> None:
        """Add to `sizes` and `keys` the bytes and hashes of each event's long values that have no count yet.

        `feature_indexes` has the feature of each of the payload's metrics, or -1. `with_short` adds
        short values too.
        """
        if now_ns < self._assigned_ns:
            self._rebuild_rules()
        capped = np.array([one if one in self.feature_indexes else -1 for one in feature_indexes], np.int64)
        done, short = 0, 0 if with_short else limits.CAP_SHORT_VALUE_BYTES
        while (
            done := core.find_uncounted_values(
                data,
                columns,
                done,
                now_ns,
                capped,
                self._tables.native,
                self.counts.native,
                short,
                sizes,
                keys,
            )
        ) < len(sizes):
            self._serve_core_request(_NEED_RULES, TENTATIVE, now_ns)

    def nearest(self) -> CapRoom | None:
        """Return the cap that has just refused an event, or else has room for the fewest equal events."""
        state = self.counts.state
        if (rule := state[CapState.RULE]) < 0:
            return None
        held = self._rules.held[rule]
        assert held is not None, "a rule has checked the event"
        resets_ns = state[CapState.RETRY_NS] or state[CapState.END_NS]
        return CapRoom(held.cap.code, state[CapState.AMOUNT], max(state[CapState.LEFT], 0), resets_ns)

    def undo_tentative_counts(self) -> None:
        """Undo the tentative counting of `judge`."""
        self.counts.roll_back(TENTATIVE)

    def read_count(
        self, account: int, feature_index: int, held: EffectiveCap, now_ns: int
    ) -> tuple[int, int, int]:
        """Return an account's count of a cap, the end of its window, and a start time for per-value counts.

        The end is 0 if no window is open. A dimension value's count that began before the start time is
        stale.
        """
        rule, found = self.encode_caps(feature_index, [held]), np.zeros(3, np.int64)
        core.read_cap(self.counts.native, self._tables.native, rule, account, feature_index, now_ns, found)
        used, end_ns, since_ns = found.tolist()
        return used, end_ns, since_ns

    # ------------------------------------------------------------ records

    def count(
        self,
        data: Bytes,
        columns: Ints,
        slots: Ints,
        verdicts: Bytes | None,
        offset: int,
        append_ns: int,
        settled: Iterable[tuple[int, int, bytes]],
    ) -> None:
        """Count the accepted events of a record, before they draw on grants.

        `settled` lists, in order, the ranges of events that settle a reservation, each with the reservation's
        properties. Those properties fill in for properties that the events lack.
        """
        if append_ns < self._assigned_ns:
            self._rebuild_rules()
        done, state = 0, self.counts.state
        ranges = [one for first, end, properties in settled for one in ((first, b""), (end, properties))]
        for end, others in (*ranges, (columns.item(C_EVENTS), b"")):
            while (
                done := core.count_events_for_caps(
                    data,
                    columns,
                    verdicts,
                    done,
                    end,
                    offset,
                    append_ns,
                    slots,
                    others,
                    len(others),
                    self._tables.native,
                    self.counts.native,
                )
            ) < end:
                self._serve_core_request(state[CapState.NEED], offset, append_ns)
        if state[CapState.CROSSINGS]:
            self._queue_alerts(offset, append_ns)

    def encode_caps(self, feature_index: int, held: Sequence[EffectiveCap]) -> int:
        """Encode some caps of a feature as rules, and return the index of the first rule.

        The index is valid until the next event is counted or judged.
        """
        known = len(self._rules.held)
        if self._looks_ahead:  # the first of the rules that share a count gives it its end
            held = sorted(held, key=lambda one: -one.month.period.end_ns if one.month else 0)
        first = self._rules.first_rule(self._features[feature_index], held)
        if len(self._rules.held) > known:
            self.counts.set_fields(**self._rules.arrays)
        return first

    def correct(self, first_rule: int, change: CostChange, offset: int, append_ns: int) -> None:
        """Apply a change in an event's cost to each count whose running window includes the event.

        The counts are those of the set of rules that starts at `first_rule`.
        """
        account, feature_index, cost, time_ns, stored_ns, _, properties = change
        request = _pack_request(account, feature_index, cost, 0, time_ns, append_ns, False, False)
        while not core.correct_counts(
            self.counts.native,
            self._tables.native,
            first_rule,
            request,
            properties,
            len(properties),
            stored_ns,
            offset,
        ):
            self.counts.ensure_capacity()

    def erase(self, accounts: Sequence[int], offset: int) -> None:
        """End the counts of erased accounts, because their dimension values may be personal data."""
        rows = self.counts.rows
        self.counts.set_ends(
            np.flatnonzero(
                np.isin(rows["account"], np.array(accounts, np.uint64)) & (rows["text"] != TEXT_ASSIGNED)
            ),
            0,
            offset,
        )
        self.counts.schedule_sweep()
        for account in accounts:
            self.invalidate_rules(account, self.feature_indexes)

    # ------------------------------------------------------------ alerts

    def check_budgets(self, first: int, offset: int, append_ns: int) -> None:
        """Check the alert thresholds of budgets after a record, whose pending events begin at `first`."""
        last, state = self._tables.counters.item(LedgerCounters.PENDING_EVENTS), self.counts.state
        if first == last:
            return
        if append_ns < self._assigned_ns:
            self._rebuild_rules()
        while (
            first := core.check_budgets(self.counts.native, self._tables.native, first, last, append_ns)
        ) < last:
            self._serve_core_request(state[CapState.NEED], offset, append_ns)
        if state[CapState.CROSSINGS]:
            self._queue_alerts(offset, append_ns)

    def is_budget_alert_due(self, account: int, feature_index: int, amount: int, now_ns: int) -> bool:
        """Return whether `alert_full_budgets` would raise an alert."""
        self._cross_full_budgets(account, feature_index, amount, TENTATIVE, now_ns)
        self.undo_tentative_counts()
        crossings, self.counts.state[CapState.CROSSINGS] = self.counts.state[CapState.CROSSINGS], 0
        return crossings > 0

    def alert_full_budgets(
        self, account: int, feature_index: int, amount: int, offset: int, append_ns: int
    ) -> None:
        """Raise the alert at 100 % of an account's budgets with an amount, once in their window."""
        self._cross_full_budgets(account, feature_index, amount, offset, append_ns)
        self._queue_alerts(offset, append_ns)

    def _cross_full_budgets(
        self, account: int, feature_index: int, amount: int, offset: int, now_ns: int
    ) -> None:
        if now_ns < self._assigned_ns:
            self._rebuild_rules()
        while need := core.alert_full_budgets(
            self.counts.native, self._tables.native, account, feature_index, amount, offset, now_ns
        ):
            self._serve_core_request(need, offset, now_ns)

    def _queue_alerts(self, offset: int, append_ns: int) -> None:
        """Queue an alert for each threshold that a count has reached."""
        counts, tables = self.counts, self._tables
        crossings = counts.crossings[: counts.state[CapState.CROSSINGS]].tolist()
        counts.state[CapState.CROSSINGS] = 0
        for rule, row, feature_index, percent, used, amount, start_ns, end_ns in crossings:
            held = self._rules.held[rule]
            account = int(counts.rows["account"][row])
            value = counts.value_of(row)
            assert held is not None, "a rule has the threshold"
            label = self._own.add_label(
                AlertLabel(offset, account, held.cap.code, value),
                is_customers=held.source == "customer",
                has_v13_rules=self.has_v13_rules,
            )
            # A shared count ends with the longest of its months.
            own_end_ns = held.month.period.end_ns if held.month and self._looks_ahead else end_ns
            amounts = used, amount, label, start_ns, own_end_ns
            tables.add_pending_event((offset, account, append_ns, percent, feature_index, CAP, *amounts))
