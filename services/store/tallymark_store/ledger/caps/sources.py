"""Which caps hold for an account: those of the feature, of its plans, of the account, and of its customer (ADR 38)."""

from __future__ import annotations

import hashlib
from collections.abc import Callable, Iterator, Mapping, Sequence
from typing import Final, NamedTuple

import msgspec

from tallymark_protocol import limits
from tallymark_protocol.definitions.features import FeatureRecord
from tallymark_protocol.messages import CapSource
from tallymark_protocol.model import Allowance, Cap
from tallymark_protocol.periods.boundaries import DAY_NS
from tallymark_protocol.periods.zones import TIME_END_NS
from tallymark_store.fold.metrics.billing_days import BillingDays
from tallymark_store.ledger.records import OwnCap, SetCaps
from tallymark_store.ledger.rules.cap_months import PlanMonth, plan_month
from tallymark_store.ledger.rules.phases import Phase, Timeline, Timelines, phases_before, phases_from
from tallymark_store.ledger.rules.plan_grants import Plans
from tallymark_store.ledger.rules.terms import Calendar
from tallymark_store.ledger.storage.subscriptions import Subscriptions

OwnCaps = Mapping[int, list[OwnCap]]  # of one account, by the uid of a feature; replaced, and never changed
_NONE: Final[OwnCaps] = {}


class HeldCap(NamedTuple):
    """A cap that holds for an account."""

    cap: Cap
    source: CapSource
    expires_ns: int = 0
    month: PlanMonth | None = None  # of a monthly cap that follows a subscription


class Label(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """What the alerts of one count are about. An alert's row has only the label's number."""

    offset: int  # of the first record with such an alert
    account: int
    cap: str
    value: str | None


CustomerLabels = Mapping[int, Label]  # of one account, the last used at the end; replaced, and never changed
_NO_LABELS: Final[CustomerLabels] = {}
_OF_CUSTOMER: Final = 1 << 62  # this bit marks the number of a customer's label
_EARLIER_PARTS: Final = 2  # of `_Stored`, which a replica of an earlier release encodes
_FORGOTTEN: Final = "(customer)"  # stands for the code of a customer's cap once its label is dropped


class ReplacedCaps(msgspec.Struct, frozen=True, tag="caps", array_like=True, gc=False):
    """The caps of a feature that an account, or its customer, had before a record.

    They lack their amounts.
    """

    offset: int  # of the record
    append_ns: int
    feature: int  # its uid
    by_customer: bool
    caps: list[OwnCap]


class ReplacedPhases(msgspec.Struct, frozen=True, tag="phases", array_like=True, gc=False):
    """The phases that a backdated change has replaced.

    Their caps have counted the events before its record.
    """

    offset: int  # of the record
    append_ns: int
    group: str
    from_ns: int
    phases: list[Phase]  # that began at `from_ns` or later


CapHistory = tuple[ReplacedCaps | ReplacedPhases, ...]  # of one account, by offset
WINDOW_NS_MAX: Final = 32 * DAY_NS  # no running window has an event that was stored longer ago
# Entries of a history for each feature, of the account and of its customer. An older event goes by the oldest
# entry.
_HISTORY_MAX: Final = {False: 32, True: 4}
_REPLACED_PHASES_MAX: Final = 32  # entries of a history


class _Stored(msgspec.Struct, array_like=True):
    own: dict[int, dict[int, list[OwnCap]]]
    labels: dict[int, Label]
    customer_labels: dict[int, dict[int, Label]] = {}
    histories: dict[int, CapHistory] = {}


class _Former(NamedTuple):
    """What an account had before an uncommitted record."""

    offset: int
    account: int
    own: OwnCaps
    customer_labels: CustomerLabels
    labels: dict[int, Label]  # that the record has changed
    history: CapHistory


class AccountCaps:
    """The caps of single accounts, and the labels of alerts.

    Attributes:
        by_account: their own caps.
    """

    def __init__(self, encoded: bytes = b"") -> None:
        """Begin with what `encode` has returned. Raises msgspec.DecodeError for other bytes."""
        stored = msgspec.msgpack.decode(encoded, type=_Stored) if encoded else _Stored({}, {})
        self.by_account: dict[int, OwnCaps] = dict(stored.own)
        self._labels = stored.labels  # by number
        self._customer_labels: dict[int, CustomerLabels] = dict(stored.customer_labels)  # by account
        self._histories = stored.histories  # by account
        self._undo: list[_Former] = []

    @property
    def memory_bytes(self) -> int:
        """About the memory of the caps, their labels and their histories."""
        return 700 * (len(self.by_account) + len(self._customer_labels) + len(self._histories)) + 200 * len(
            self._labels
        )

    @property
    def has_labels(self) -> bool:
        """Whether some cap has raised an alert."""
        return bool(self._labels or self._customer_labels)

    def of(self, account: int, uid: int) -> list[OwnCap]:
        """Return an account's own caps of a feature, also those that have expired."""
        return self.by_account.get(account, _NONE).get(uid, [])

    def at(self, account: int, uid: int, offset: int) -> list[OwnCap]:
        """Return `of` as it was at an offset of the last `WINDOW_NS_MAX`, but for the amounts."""
        later = [one for one in self._replaced_caps(account) if one.feature == uid and one.offset > offset]
        present = self.of(account, uid)
        return [
            cap
            for by_customer in (False, True)
            for cap in next((one.caps for one in later if one.by_customer == by_customer), present)
            if cap.by_customer == by_customer
        ]

    def timelines_at(self, account: int, timelines: Timelines, offset: int) -> Timelines:
        """Return an account's timelines as they were at an offset of the last `WINDOW_NS_MAX`, as far as caps differed."""
        for one in reversed(self._histories.get(account, ())):
            if isinstance(one, ReplacedPhases) and one.offset > offset:
                earlier = phases_before(timelines.get(one.group, ()), one.from_ns)
                timelines = {**timelines, one.group: [*earlier, *one.phases]}
        return timelines

    def all_of(self, account: int) -> list[Cap]:
        """Return an account's own caps of all features, with those of its history."""
        former = (one.caps for one in self._replaced_caps(account))
        return [one.cap for caps in (*self.by_account.get(account, _NONE).values(), *former) for one in caps]

    def _replaced_caps(self, account: int) -> list[ReplacedCaps]:
        return [one for one in self._histories.get(account, ()) if isinstance(one, ReplacedCaps)]

    def note_change(self, change: SetCaps, offset: int, append_ns: int) -> None:
        """Keep the caps that a record is about to replace, if the new ones count other usage or have other ends."""
        account, uid = change.account, change.feature
        for by_customer, most in _HISTORY_MAX.items():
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
                self._note(
                    account, ReplacedCaps(offset, append_ns, uid, by_customer, old), alike[: -most + 1]
                )

    def note_phases(self, account: int, replaced: ReplacedPhases) -> None:
        """Keep the phases that a record has replaced."""
        alike = [one for one in self._histories.get(account, ()) if isinstance(one, ReplacedPhases)]
        self._note(account, replaced, alike[: -_REPLACED_PHASES_MAX + 1])

    def _note(self, account: int, entry: ReplacedCaps | ReplacedPhases, dropped: Sequence[object]) -> None:
        self._keep(account, entry.offset)
        recent = (
            one for one in self._histories.get(account, ()) if one.append_ns > entry.append_ns - WINDOW_NS_MAX
        )
        self._histories[account] = (*(one for one in recent if one not in dropped), entry)

    def _keep(self, account: int, offset: int, labels: dict[int, Label] | None = None) -> None:
        """Note what an account has, before the record at an offset changes it."""
        if labels or not self._undo or self._undo[-1][:2] != (offset, account):
            own, customer = (
                self.by_account.get(account, _NONE),
                self._customer_labels.get(account, _NO_LABELS),
            )
            self._undo.append(
                _Former(offset, account, own, customer, labels or {}, self._histories.get(account, ()))
            )

    def put(self, account: int, uid: int, caps: list[OwnCap], offset: int) -> None:
        """Replace an account's own caps of a feature, by the record at an offset."""
        self._keep(account, offset)
        former = self.by_account.pop(account, _NONE)
        if own := {key: one for key, one in {**former, uid: caps}.items() if one}:
            self.by_account[account] = own

    def add_label(self, label: Label, *, is_customers: bool, is_exact: bool) -> int:
        """Return the number of a label. Unless the log's rules are exact, it may be that of another label."""
        subject = msgspec.structs.astuple(label)[1:]
        digest = hashlib.blake2b(msgspec.msgpack.encode(subject), digest_size=8).digest()
        number = int.from_bytes(digest, "little") >> 2 or 1
        if not is_exact:
            self._labels.setdefault(number, label)
            return number
        labels = dict(self._customer_labels.get(label.account, _NO_LABELS)) if is_customers else self._labels
        mark = _OF_CUSTOMER if is_customers else 0
        while msgspec.structs.astuple(labels.setdefault(mark | number, label))[1:] != subject:
            number = number % (_OF_CUSTOMER - 1) + 1
        if is_customers:
            labels[mark | number] = labels.pop(mark | number)
            if len(labels) > limits.CUSTOMER_LABELS_MAX:
                del labels[next(iter(labels))]
            self._keep(label.account, label.offset)
            self._customer_labels[label.account] = labels
        return mark | number

    def label(self, account: int, number: int) -> Label | None:
        """Return the label that an account's alert has the number of."""
        if not number & _OF_CUSTOMER:
            return self._labels.get(number)
        return self._customer_labels.get(account, _NO_LABELS).get(number) or Label(
            0, account, _FORGOTTEN, None
        )

    def erase(self, account: int, offset: int) -> None:
        """Remove an account's caps, and the values in its labels: they may name people."""
        labels = {number: one for number, one in self._labels.items() if one.account == account and one.value}
        if labels or any(account in one for one in (self.by_account, self._customer_labels, self._histories)):
            self._keep(account, offset, labels)
            self._histories.pop(account, None)
            self.by_account.pop(account, None)
            self._labels |= _without_values(labels)
            if account in self._customer_labels:
                self._customer_labels[account] = _without_values(self._customer_labels[account])

    def commit(self, end_offset: int) -> None:
        """Forget what the committed records below an offset have replaced."""
        if self._undo and self._undo[0].offset < end_offset:
            self._undo = [one for one in self._undo if one.offset >= end_offset]

    def _earlier(
        self, applied: int
    ) -> tuple[dict[int, OwnCaps], dict[int, Label], dict[int, CustomerLabels], dict[int, CapHistory]]:
        histories = dict(self._histories)
        own, labels, customer = dict(self.by_account), dict(self._labels), dict(self._customer_labels)
        for former in reversed(self._undo):
            if former.offset >= applied:
                own[former.account], customer[former.account] = former.own, former.customer_labels
                labels |= former.labels
                histories[former.account] = former.history
        return (
            {account: own[account] for account in sorted(own) if own[account]},
            {number: one for number, one in labels.items() if one.offset < applied},
            {account: customer[account] for account in sorted(customer) if customer[account]},
            {account: histories[account] for account in sorted(histories) if histories[account]},
        )

    def roll_back(self, applied: int) -> None:
        """Take back the changes of the records from an offset on."""
        self.by_account, self._labels, self._customer_labels, self._histories = self._earlier(applied)
        self._undo = [one for one in self._undo if one.offset < applied]

    def encode(self, applied: int, keeps: Callable[[int], bool] = lambda _: True) -> bytes:
        """Return the state as of the folded offset, of all accounts or of some; empty where there is nothing."""
        own, labels, customer, histories = self._earlier(applied)
        parts = [
            {account: caps for account, caps in own.items() if keeps(account)},
            {number: one for number, one in labels.items() if keeps(one.account)},
            {account: one for account, one in customer.items() if keeps(account)},
            {account: one for account, one in histories.items() if keeps(account)},
        ]
        while len(parts) > _EARLIER_PARTS and not parts[-1]:
            parts.pop()
        return msgspec.msgpack.encode(parts) if any(parts) else b""


def _without_amounts(own: OwnCap) -> OwnCap:
    cap = msgspec.structs.replace(own.cap, amount=None, amounts={}, alert_at_percent=[], name="")
    return msgspec.structs.replace(own, cap=cap)


def _without_values(labels: Mapping[int, Label]) -> dict[int, Label]:
    return {number: msgspec.structs.replace(one, value=None) for number, one in labels.items()}


def caps_of(
    record: FeatureRecord,
    subscriptions: Subscriptions,
    billings: BillingDays,
    own: Sequence[OwnCap],
    account: int,
    now_ns: int,
    timelines: Timelines | None = None,
) -> tuple[list[HeldCap], int]:
    """Return the caps of a feature that hold for an account, and until when at least. -1 stands for an account without any state.

    A cap replaces those with its code that come before it: the feature's, the plan's, an add-on's, the
    account's, and the account's with an end. A customer's caps replace nothing. An account's cap has the
    months of the plan's cap that it replaces. `timelines` stand in for the account's present ones.
    """
    timelines = subscriptions.of(account) if timelines is None else timelines
    found = {(False, cap.code): HeldCap(cap, "feature") for cap in record.feature.caps}
    for cap, timeline in _of_plans(record, subscriptions.plans, timelines, now_ns):
        month = None
        if timeline and _follows_plan(cap):
            month = plan_month(timeline, Calendar(billings.months_of(account), record.zone), now_ns)
        found[False, cap.code] = HeldCap(_named(cap, found.get((False, cap.code))), "plan", month=month)
    months = {key: one.month for key, one in found.items() if one.month}
    running = [one for one in own if not 0 < one.expires_ns <= now_ns]
    for one in sorted(running, key=lambda one: one.expires_ns > 0):
        key = one.by_customer, one.cap.code
        month = months.get(key) if _follows_plan(one.cap) else None
        cap = _named(one.cap, found.get(key))
        found[key] = HeldCap(cap, "customer" if one.by_customer else "account", one.expires_ns, month)
    coming = [phases_from(one, now_ns) for one in timelines.values()]
    changes = [
        *(phase.start_ns for phases in coming for phase in phases[:2]),
        *(one.expires_ns for one in running),
        *(month.period.end_ns for month in months.values()),
    ]
    if any(one.source != "feature" and _follows_plan(one.cap) for one in found.values()) and timelines:
        # A subscription's next month may differ from the next billing month.
        changes.append(Calendar(billings.months_of(account), record.zone).month_at(now_ns).end_ns)
    return [found[key] for key in sorted(found)], min(
        (one for one in changes if one > now_ns), default=TIME_END_NS
    )


def _named(cap: Cap, replaced: HeldCap | None) -> Cap:
    """Return a cap with the name of the cap that it replaces, unless it has a name of its own."""
    if cap.name or replaced is None or not replaced.cap.name:
        return cap
    return msgspec.structs.replace(cap, name=replaced.cap.name)


def _follows_plan(cap: Cap) -> bool:
    """Return whether a plan's cap counts in its subscription's months.

    A budget limits a bill, so it keeps the bill's month.
    """
    return cap.every == "month" and cap.counts == "usage"


def _of_plans(
    record: FeatureRecord, plans: Plans, timelines: Timelines, now_ns: int
) -> Iterator[tuple[Cap, Timeline]]:
    """Yield the caps of an account's plans, each with its subscription's timeline, which is empty for the default plan."""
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
