"""Finds the caps that apply to an account: from the feature, its plans, or set for it alone (ADR 38)."""

from __future__ import annotations

import hashlib
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from typing import Final, NamedTuple

import msgspec

from tallymark_protocol import limits
from tallymark_protocol.definitions.caps import ERASED_CAP
from tallymark_protocol.definitions.display_names import caps_named_as
from tallymark_protocol.definitions.features import FeatureRecord
from tallymark_protocol.messages import CapSource
from tallymark_protocol.model import Allowance, Cap
from tallymark_protocol.periods.zones import TIME_END_NS
from tallymark_store.fold.metrics.billing_days import BillingDays
from tallymark_store.ledger.caps.shared_counts import month_beside_plans
from tallymark_store.ledger.records import OwnCap, SetCaps
from tallymark_store.ledger.rules.cap_months import PlanMonth, budget_month, cap_month, replacing_month
from tallymark_store.ledger.rules.phases import Phase, Timeline, Timelines, phases_before, phases_from
from tallymark_store.ledger.rules.plan_grants import Plans
from tallymark_store.ledger.rules.terms import Calendar
from tallymark_store.ledger.storage.subscriptions import Subscriptions

OwnCaps = Mapping[int, list[OwnCap]]  # one account's own caps by feature uid; never changed in place
_NO_CAPS: Final[OwnCaps] = {}


class EffectiveCap(NamedTuple):
    """A cap that applies to an account, and where it comes from."""

    cap: Cap
    source: CapSource
    expires_ns: int = 0
    month: PlanMonth | None = None  # set for a monthly cap that counts in a subscription's months

    @property
    def is_budget(self) -> bool:
        """Whether the cap counts only overage."""
        return self.cap.counts == "overage"

    @property
    def counts_all_usage(self) -> bool:
        """Whether the cap counts all usage of its month, even from before the cap was set."""
        is_filtered = self.cap.per or self.cap.where
        is_monthly = _counts_in_plan_month(self.cap)
        return is_monthly and not is_filtered and (self.month is None or self.month.has_all_usage)


class AlertLabel(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """The account, cap and dimension value that a cap's alert is about.

    A pending event has fixed fields, so it refers to the label by a number.
    """

    offset: int  # the offset of the first record that raised such an alert
    account: int
    cap: str
    value: str | None


# One account's alert labels for `by_customer` caps, the most recently used last. Never changed in place.
CustomerLabels = Mapping[int, AlertLabel]
_NO_LABELS: Final[CustomerLabels] = {}
_CUSTOMER_BIT: Final = 1 << 62  # set in a label's number if the cap is `by_customer`
_LEGACY_PARTS: Final = 2  # the fields of `_StoredCaps` that releases before rules version 13 know
_EVICTED_CAP_CODE: Final = "(customer)"  # shown as the code of a `by_customer` cap whose label was dropped


class ReplacedCaps(msgspec.Struct, frozen=True, tag="caps", array_like=True, gc=False):
    """The caps that an account or its customer had before a record replaced them, without their amounts."""

    offset: int  # the offset of the replacing record
    append_ns: int
    feature: int  # the feature's uid
    by_customer: bool
    caps: list[OwnCap]


class ReplacedPhases(msgspec.Struct, frozen=True, tag="phases", array_like=True, gc=False):
    """The phases that a backdated change has replaced.

    The events before the change's record were counted by the caps of these phases.
    """

    offset: int  # the offset of the replacing record
    append_ns: int
    group: str
    from_ns: int
    phases: list[Phase]  # the replaced phases that began at `from_ns` or later


CapHistory = tuple[ReplacedCaps | ReplacedPhases, ...]  # one account's history, in log order
# The most `ReplacedCaps` that are kept for a feature, keyed by `by_customer`. For an event that is older
# than all of them, a correction uses the caps of the oldest entry.
_REPLACED_CAPS_MAX: Final = {False: 32, True: 4}
_REPLACED_PHASES_MAX: Final = 32  # the most `ReplacedPhases` in one account's history


class _StoredCaps(msgspec.Struct, array_like=True):
    own: dict[int, dict[int, list[OwnCap]]]
    labels: dict[int, AlertLabel]
    customer_labels: dict[int, dict[int, AlertLabel]] = {}
    histories: dict[int, CapHistory] = {}


class _UndoEntry(NamedTuple):
    """An entry of the undo log: an account's state before an uncommitted record changed it."""

    offset: int
    account: int
    own: OwnCaps
    customer_labels: CustomerLabels
    labels: dict[int, AlertLabel]  # only the labels that the record changed
    history: CapHistory


class AccountCaps:
    """The caps that were set for single accounts, their recent history, and the labels of caps' alerts.

    Attributes:
        by_account: each account's own caps.
    """

    def __init__(self, encoded: bytes = b"") -> None:
        """Start empty, or from the output of `encode`. Raises msgspec.DecodeError for other bytes."""
        stored = msgspec.msgpack.decode(encoded, type=_StoredCaps) if encoded else _StoredCaps({}, {})
        self.by_account: dict[int, OwnCaps] = dict(stored.own)
        self._labels = stored.labels  # by label number
        self._customer_labels: dict[int, CustomerLabels] = dict(stored.customer_labels)  # by account
        self._histories = stored.histories  # by account
        self._undo_log: list[_UndoEntry] = []

    @property
    def memory_bytes(self) -> int:
        """The approximate memory use of the caps, their labels and their histories."""
        return 700 * (len(self.by_account) + len(self._customer_labels) + len(self._histories)) + 200 * len(
            self._labels
        )

    @property
    def has_labels(self) -> bool:
        """Whether some cap has raised an alert."""
        return bool(self._labels or self._customer_labels)

    def of(self, account: int, uid: int) -> list[OwnCap]:
        """Return an account's own caps of a feature, including expired ones."""
        return self.by_account.get(account, _NO_CAPS).get(uid, [])

    def caps_at_offset(self, account: int, uid: int, offset: int) -> list[OwnCap]:
        """Return an account's own caps of a feature as of an earlier offset. Don't rely on their amounts.

        The history reaches back to the start of the running windows.
        """
        later = [one for one in self._replaced_caps(account) if one.feature == uid and one.offset > offset]
        present = self.of(account, uid)
        return [
            cap
            for by_customer in (False, True)
            for cap in next((one.caps for one in later if one.by_customer == by_customer), present)
            if cap.by_customer == by_customer
        ]

    def timelines_at(self, account: int, timelines: Timelines, offset: int) -> Timelines:
        """Return an account's timelines as of an earlier offset, undoing backdated changes that affect caps.

        The history reaches back to the start of the running windows.
        """
        for one in reversed(self._histories.get(account, ())):
            if isinstance(one, ReplacedPhases) and one.offset > offset:
                earlier = phases_before(timelines.get(one.group, ()), one.from_ns)
                timelines = {**timelines, one.group: [*earlier, *one.phases]}
        return timelines

    def current_and_former_caps(self, account: int) -> list[Cap]:
        """Return an account's own caps of all features, including recently replaced ones."""
        former = (one.caps for one in self._replaced_caps(account))
        return [
            one.cap for caps in (*self.by_account.get(account, _NO_CAPS).values(), *former) for one in caps
        ]

    def _replaced_caps(self, account: int) -> list[ReplacedCaps]:
        return [one for one in self._histories.get(account, ()) if isinstance(one, ReplacedCaps)]

    def record_replaced_caps(self, change: SetCaps, offset: int, append_ns: int, since_ns: int) -> None:
        """Add the caps that a record is about to replace to the history, unless only their amounts change.

        Names and alert thresholds are ignored as well. The history keeps only the entries after `since_ns`.
        """
        account, uid = change.account, change.feature
        for by_customer, most in _REPLACED_CAPS_MAX.items():
            old, new = (
                [_without_amounts(one) for one in caps if one.by_customer == by_customer]
                for caps in (self.of(account, uid), change.caps)
            )
            if old != new:
                alike = [
                    one
                    for one in self._replaced_caps(account)
                    if (one.feature, one.by_customer) == (uid, by_customer)
                ]
                entry = ReplacedCaps(offset, append_ns, uid, by_customer, old)
                self._add_to_history(account, entry, alike[: -most + 1], since_ns)

    def record_replaced_phases(self, account: int, replaced: ReplacedPhases, since_ns: int) -> None:
        """Do as `record_replaced_caps` for the phases that a backdated change has replaced."""
        alike = [one for one in self._histories.get(account, ()) if isinstance(one, ReplacedPhases)]
        self._add_to_history(account, replaced, alike[: -_REPLACED_PHASES_MAX + 1], since_ns)

    def _add_to_history(
        self, account: int, entry: ReplacedCaps | ReplacedPhases, dropped: Sequence[object], since_ns: int
    ) -> None:
        self._save_for_undo(account, entry.offset)
        recent = (one for one in self._histories.get(account, ()) if one.append_ns > since_ns)
        self._histories[account] = (*(one for one in recent if one not in dropped), entry)

    def _save_for_undo(self, account: int, offset: int, labels: dict[int, AlertLabel] | None = None) -> None:
        """Save an account's state in the undo log, before the record at `offset` changes it."""
        if labels or not self._undo_log or self._undo_log[-1][:2] != (offset, account):
            own = self.by_account.get(account, _NO_CAPS)
            customer = self._customer_labels.get(account, _NO_LABELS)
            self._undo_log.append(
                _UndoEntry(offset, account, own, customer, labels or {}, self._histories.get(account, ()))
            )

    def put(self, account: int, uid: int, caps: list[OwnCap], offset: int) -> None:
        """Replace an account's own caps of a feature, for the record at `offset`."""
        self._save_for_undo(account, offset)
        former = self.by_account.pop(account, _NO_CAPS)
        if own := {key: one for key, one in {**former, uid: caps}.items() if one}:
            self.by_account[account] = own

    def add_label(self, label: AlertLabel, *, is_customers: bool, has_v13_rules: bool) -> int:
        """Store a label unless it is known, and return its number.

        Before rules version 13, two labels whose hashes collide share a number.
        """
        subject = msgspec.structs.astuple(label)[1:]
        digest = hashlib.blake2b(msgspec.msgpack.encode(subject), digest_size=8).digest()
        number = int.from_bytes(digest, "little") >> 2 or 1
        if not has_v13_rules:
            self._labels.setdefault(number, label)
            return number
        labels = dict(self._customer_labels.get(label.account, _NO_LABELS)) if is_customers else self._labels
        flag = _CUSTOMER_BIT if is_customers else 0
        while msgspec.structs.astuple(labels.setdefault(flag | number, label))[1:] != subject:
            number = number % (_CUSTOMER_BIT - 1) + 1
        if is_customers:
            labels[flag | number] = labels.pop(flag | number)
            if len(labels) > limits.CUSTOMER_LABELS_MAX:
                del labels[next(iter(labels))]
            self._save_for_undo(label.account, label.offset)
            self._customer_labels[label.account] = labels
        return flag | number

    def label(self, account: int, number: int) -> AlertLabel | None:
        """Return the label to which an account's alert refers by number."""
        if not number & _CUSTOMER_BIT:
            return self._labels.get(number)
        return self._customer_labels.get(account, _NO_LABELS).get(number) or AlertLabel(
            0, account, _EVICTED_CAP_CODE, None
        )

    def erase(self, account: int, offset: int) -> None:
        """Remove an account's caps, and the dimension values in its labels, which may be personal data."""
        labels = {number: one for number, one in self._labels.items() if one.account == account and one.value}
        if labels or any(account in one for one in (self.by_account, self._customer_labels, self._histories)):
            self._save_for_undo(account, offset, labels)
            self._histories.pop(account, None)
            self.by_account.pop(account, None)
            self._labels |= _without_dimension_values(labels)
            if account in self._customer_labels:
                self._customer_labels[account] = _without_dimension_values(self._customer_labels[account])

    def erase_codes(self, kept: Mapping[int, set[str]], offset: int) -> None:
        """Replace the codes in the labels of erased accounts. `kept` has, by account, the codes that stay."""
        for number, one in self._labels.items():
            if one.account in kept and one.cap not in kept[one.account]:
                self._save_for_undo(one.account, offset, {number: one})
                self._labels[number] = msgspec.structs.replace(one, cap=ERASED_CAP)
        for account in kept:
            if labels := self._customer_labels.get(account):
                self._save_for_undo(account, offset)
                self._customer_labels[account] = {
                    number: msgspec.structs.replace(one, cap=ERASED_CAP) for number, one in labels.items()
                }

    def commit(self, end_offset: int) -> None:
        """Trim the undo log below `end_offset`."""
        if self._undo_log and self._undo_log[0].offset < end_offset:
            self._undo_log = [one for one in self._undo_log if one.offset >= end_offset]

    def _folded_state(
        self, folded_offset: int
    ) -> tuple[dict[int, OwnCaps], dict[int, AlertLabel], dict[int, CustomerLabels], dict[int, CapHistory]]:
        histories = dict(self._histories)
        own, labels, customer = dict(self.by_account), dict(self._labels), dict(self._customer_labels)
        for former in reversed(self._undo_log):
            if former.offset >= folded_offset:
                own[former.account], customer[former.account] = former.own, former.customer_labels
                labels |= former.labels
                histories[former.account] = former.history
        return (
            {account: own[account] for account in sorted(own) if own[account]},
            {number: one for number, one in labels.items() if one.offset < folded_offset},
            {account: customer[account] for account in sorted(customer) if customer[account]},
            {account: histories[account] for account in sorted(histories) if histories[account]},
        )

    def roll_back(self, folded_offset: int) -> None:
        """Undo the changes of the records from an offset on."""
        self.by_account, self._labels, self._customer_labels, self._histories = self._folded_state(
            folded_offset
        )
        self._undo_log = [one for one in self._undo_log if one.offset < folded_offset]

    def encode(self, folded_offset: int, keeps: Callable[[int], bool] = lambda _: True) -> bytes:
        """Serialise the state as of the folded offset; b"" if it is empty. `keeps` filters accounts."""
        own, labels, customer, histories = self._folded_state(folded_offset)
        parts = [
            {account: caps for account, caps in own.items() if keeps(account)},
            {number: one for number, one in labels.items() if keeps(one.account)},
            {account: one for account, one in customer.items() if keeps(account)},
            {account: one for account, one in histories.items() if keeps(account)},
        ]
        while len(parts) > _LEGACY_PARTS and not parts[-1]:
            parts.pop()
        return msgspec.msgpack.encode(parts) if any(parts) else b""


def _without_amounts(own: OwnCap) -> OwnCap:
    cap = msgspec.structs.replace(own.cap, amount=None, amounts={}, alert_at_percent=[], name="")
    return msgspec.structs.replace(own, cap=cap)


def _without_dimension_values(labels: Mapping[int, AlertLabel]) -> dict[int, AlertLabel]:
    return {number: msgspec.structs.replace(one, value=None) for number, one in labels.items()}


def caps_of(
    record: FeatureRecord,
    subscriptions: Subscriptions,
    billings: BillingDays,
    own: Sequence[OwnCap],
    account: int,
    now_ns: int,
    timelines: Timelines | None = None,
    *,
    v14_ns: int,
    looks_ahead: bool = True,
) -> tuple[list[EffectiveCap], int]:
    """Return the caps of a feature that apply to an account, and the earliest time at which they may change.

    Among caps with the same code, a later source in this list wins: the feature, the base plan, an add-on,
    the account, and the account's temporary cap. A customer's caps replace nothing. An account's cap counts
    in the same months as the plan's cap that it replaces. All budgets count in the months of the invoiced
    subscription.

    The account -1 has no state of its own. `timelines` are used in place of the account's current timelines.
    `v14_ns` is the start of rules version 14. For `looks_ahead`, see `cap_months`.
    """
    timelines = subscriptions.of(account) if timelines is None else timelines
    found = {(False, cap.code): EffectiveCap(cap, "feature") for cap in record.feature.caps}

    def put(key: tuple[bool, str], new: EffectiveCap) -> None:
        if key in found:
            new = new._replace(cap=with_inherited_name(new.cap, [found[key].cap]))
        found[key] = new

    def plan_caps_at(time_ns: int) -> list[tuple[Cap, PlanMonth | None]]:
        if time_ns not in plan_caps:
            held = _plan_caps(record, subscriptions.plans, timelines, time_ns)
            plan_caps[time_ns] = list(_with_months(held, calendar, time_ns, v14_ns, looks_ahead=looks_ahead))
        return plan_caps[time_ns]

    plan_caps: dict[int, list[tuple[Cap, PlanMonth | None]]] = {}
    calendar = Calendar(billings.months_of(account), record.zone)
    for cap, month in plan_caps_at(now_ns):
        put((False, cap.code), EffectiveCap(cap, "plan", month=month))
    months = {key: one.month for key, one in found.items() if one.month}
    running = [one for one in own if not 0 < one.expires_ns <= now_ns]
    for one in sorted(running, key=lambda one: one.expires_ns > 0):
        key = one.by_customer, one.cap.code
        month = months.get(key) if _counts_in_plan_month(one.cap) else None
        put(key, EffectiveCap(one.cap, "customer" if one.by_customer else "account", one.expires_ns, month))
    monthly = [key for key, one in found.items() if _counts_in_plan_month(one.cap)]
    for key in monthly if timelines and looks_ahead else ():
        cap, month = found[key].cap, found[key].month
        if month := month_beside_plans(cap, month, calendar.month_at(now_ns), plan_caps_at, now_ns):
            months[key], found[key] = month, found[key]._replace(month=month)
    budgets = [key for key, one in found.items() if one.is_budget]
    if budgets and timelines:
        plans = subscriptions.plans
        if month := budget_month(timelines, plans, record.uid, calendar, now_ns, looks_ahead=looks_ahead):
            months |= dict.fromkeys(budgets, month)
            found |= {key: found[key]._replace(month=month) for key in budgets}
    coming = [phases_from(one, now_ns) for one in timelines.values()]
    changes = [
        *(phase.start_ns for phases in coming for phase in phases[:2]),
        *(one.expires_ns for one in running),
        *(month.period.end_ns for month in months.values()),
    ]
    if timelines and (
        budgets or any(one.source != "feature" and _counts_in_plan_month(one.cap) for one in found.values())
    ):
        # A subscription's next month may differ from the next billing month.
        changes.append(calendar.month_at(now_ns).end_ns)
    return [found[key] for key in sorted(found)], min(
        (one for one in changes if one > now_ns), default=TIME_END_NS
    )


def with_inherited_name(cap: Cap, replaced: Sequence[Cap]) -> Cap:
    """Return a cap with its own name, or else with that of the last cap in `replaced` that has its code."""
    return cap if cap.name or not replaced else caps_named_as([cap], replaced)[0]


def _counts_in_plan_month(cap: Cap) -> bool:
    """Return whether a plan's cap counts in the months of that plan's subscription."""
    return cap.every == "month" and cap.counts == "usage"


def _with_months(
    caps: Iterable[tuple[Cap, Timeline]], calendar: Calendar, now_ns: int, v14_ns: int, *, looks_ahead: bool
) -> Iterator[tuple[Cap, PlanMonth | None]]:
    """Yield each of `_plan_caps` with the subscription's month in which it counts, if it has one."""
    monthly: dict[str, PlanMonth | None] = {}  # by code
    for cap, timeline in caps:
        month = None
        if timeline and _counts_in_plan_month(cap):
            if cap.code in monthly:
                replaced = monthly[cap.code]
                month = replacing_month(replaced, timeline, calendar, now_ns, looks_ahead=looks_ahead)
            else:
                month = cap_month(timeline, calendar, now_ns, v14_ns, looks_ahead=looks_ahead)
            monthly[cap.code] = month
        yield cap, month


def _plan_caps(
    record: FeatureRecord, plans: Plans, timelines: Timelines, now_ns: int
) -> Iterator[tuple[Cap, Timeline]]:
    """Yield each cap of an account's plans with the subscription's timeline, empty for the default plan."""
    of_base, of_add_ons = list[tuple[Allowance, Timeline]](), list[tuple[Allowance, Timeline]]()
    for _, timeline in sorted(timelines.items()):
        for phase in phases_from(timeline, now_ns)[:1]:
            if phase.plan and phase.start_ns <= now_ns:
                plan = plans[phase.plan, phase.version]
                allowances = plan.allowances.get(record.uid), phase.overrides.get(record.uid)
                (of_add_ons if plan.record.plan.kind == "add_on" else of_base).extend(
                    (one, timeline) for one in allowances if one is not None
                )
    if not of_base and record.plan is not None:
        of_base.append((record.plan.allowance, ()))
    for allowance, timeline in (*of_base, *of_add_ons):
        yield from ((cap, timeline) for cap in allowance.caps)
