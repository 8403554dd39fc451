"""Judges the events whose verdict depends on the ledger: grants, takes and reservations.

Takes are judged sequentially, each seeing the effect of earlier takes, so that no two takes spend the same
balance. An event either takes its cost from a feature or reserves an amount of the feature. Under a soft
limit, the available amount extends beyond the grants, as overage. A take must also fit into each of its
account's caps.
"""

from __future__ import annotations

from collections.abc import Container, Hashable, Sequence
from typing import Final

import msgspec
import numpy as np

from tallymark_core.layouts import LedgerCounters
from tallymark_core.library import core
from tallymark_protocol import limits
from tallymark_protocol.chunks.layout import ABSENT, TIME_ABSENT
from tallymark_protocol.chunks.payload import C_EVENTS, C_TIME_ENCODING, parse_properties
from tallymark_protocol.chunks.sections import property_set
from tallymark_protocol.chunks.single_events import (
    SingleEvent,
    account_numbers,
    metric_numbers,
    property_numbers,
    property_set_at,
    read_event,
    sent_values,
    taking_columns,
)
from tallymark_protocol.definitions.features import (
    SHARE_PROPERTIES,
    UNLIMITED,
    Terms,
    hold_of,
    is_of_join,
    terms_of,
)
from tallymark_protocol.definitions.payments import Payment
from tallymark_protocol.errors import Reason
from tallymark_protocol.messages import Appended, CapRefusal, CapRoom, ChunkOutcome, RefusalRow, TakeRefusal
from tallymark_protocol.periods.boundaries import DAY_NS
from tallymark_protocol.periods.zones import TIME_END_NS
from tallymark_store.fold import SchemaTable
from tallymark_store.fold.rules import (
    V14_FORWARDED_CHANGES,
    V14_GRANT_MARKS,
    V15_PAYMENTS,
    V15_PRIORITIES,
    LogRules,
)
from tallymark_store.ledger import Ledger, key_of
from tallymark_store.ledger.caps.counter import Caps
from tallymark_store.ledger.features.draw_tables import MetricDraw, event_cost
from tallymark_store.ledger.grants.balances import PAST, PRESENT, FeatureBalance, balance_covers
from tallymark_store.ledger.reads.waits import Waits
from tallymark_store.ledger.records import Shortage
from tallymark_store.ledger.updates.grant_changes import was_moved_by_join
from tallymark_store.partition.living_blocks import HoldRequest, LivingBlocks, hold_request
from tallymark_store.partition.prepared import Bytes, Ints
from tallymark_store.partition.refusals import Refusal

_ACCEPTED: Final = int(Reason.ACCEPTED)
# `FeatureBalance.draws_on` says whether an event draws on present grants, on ended grants, or on both. This
# maps each such value to the `draws_on` values of the events that compete for the same grants.
_COMPETING_DRAWS: Final = {
    PRESENT: (PRESENT, PRESENT | PAST),
    PAST: (PAST, PRESENT | PAST),
    PRESENT | PAST: (PRESENT, PAST, PRESENT | PAST),
}


# What an account has after an event: the amount that is left, when it resets, the overage, the cap that
# refuses the event, the cap that is nearer than the balance, the feature's uid, and the refusal.
Remaining = tuple[int, int, int, CapRefusal | None, CapRoom | None, int, TakeRefusal | None]
_NOTHING_REMAINS: Final = (0, TIME_END_NS, 0, None, None, -1, None)
_UNKNOWN: Final = UNLIMITED  # clients show both as a `left` of None
_REPEAT: Final = int(Reason.REPEAT)
_LIMIT_REACHED: Final = int(Reason.LIMIT_REACHED)
_OTHER_ATTEMPT: Final = int(Reason.OTHER_ATTEMPT)
_RETRIES: Final = (_REPEAT, int(Reason.DUPLICATE))


def build_append_response(
    chunks: list[ChunkOutcome] | None, base_offset: int, remaining_after: list[Remaining]
) -> Appended:
    """Return the response to a payload. `remaining_after` has an entry per take, and is empty otherwise."""
    response = Appended(chunks, base_offset)
    for event, (left, resets_ns, over, cap, nearest, uid, refusal) in enumerate(remaining_after):
        response.balances.append((left, resets_ns))
        response.features.append(uid)
        if refusal is not None:
            response.refusals[event] = refusal
        if over:
            response.overs[event] = over
        if cap is not None:
            response.caps[event] = cap
        if nearest is not None:
            response.nearest_caps[event] = nearest
    return response


# ---------------------------------------------------------------- grants


def judge_grants(
    ledger: Ledger,
    blocks: LivingBlocks | None,
    data: Bytes,
    columns: Ints,
    schemas: SchemaTable,
    slots: Ints,
    append_ns: int,
    verdicts: Bytes,
    rules: LogRules,
) -> None:
    """Reject a payload's grants that are invalid, that exist already, or that start in a sealed month."""
    earliest_ns = rules.announced.sealed_ns
    found = ledger.grant_events(data, columns, slots, verdicts, append_ns)
    ledger.judge_new_grants(data, columns, found, verdicts)
    if rules.version < V14_GRANT_MARKS:
        verdicts[found.events[np.isin(found.pattern_of, list(found.marked))]] = int(Reason.INVALID_GRANT)
    if rules.version < V15_PRIORITIES:
        ranked = np.flatnonzero(found.patterns["priority"])
        verdicts[found.events[np.isin(found.pattern_of, ranked)]] = int(Reason.INVALID_GRANT)
    if invalid := [
        at for at, one in found.marked.items() if _has_invalid_payment(one, rules.version, append_ns)
    ]:
        verdicts[found.events[np.isin(found.pattern_of, invalid)]] = int(Reason.INVALID_GRANT)
    for number, (feature_index, starts_ns) in enumerate(found.patterns[["feature", "starts_ns"]].tolist()):
        if earliest_ns and starts_ns < earliest_ns:
            events = found.events[found.pattern_of == number]
            verdicts[events[verdicts[events] == _ACCEPTED]] = int(Reason.PERIOD_SEALED)
        elif starts_ns < append_ns and starts_ns < raw_events_since_ns(
            ledger, schemas, feature_index, append_ns
        ):
            for event in found.events[found.pattern_of == number].tolist():
                account = read_event(data, columns, event).account
                if verdicts[event] == _ACCEPTED and ledger.needs_raw_events(
                    account, feature_index, starts_ns
                ):
                    verdicts[event] = int(Reason.INVALID_GRANT)
    for other in np.flatnonzero(found.pattern_of < 0).tolist():
        event = int(found.events[other])
        single, feature_index = read_event(data, columns, event), int(found.feature_indexes[other])
        properties = parse_properties(single.properties)
        if "ends" not in properties:
            verdicts[event] = _judge_grant_change(
                ledger, schemas, single, properties, feature_index, rules, append_ns
            )
        elif blocks is None or blocks.may_end(ledger, single.account, feature_index, properties, append_ns):
            verdicts[event] = _ACCEPTED  # the reservation may already have ended or expired
        else:
            verdicts[event] = _OTHER_ATTEMPT


def raw_events_since_ns(ledger: Ledger, schemas: SchemaTable, feature_index: int, now_ns: int) -> int:
    """Return the instant since which all metrics of a feature still have their raw events."""
    slots = [slot for slot in map(schemas.slot_of_uid, ledger.features[feature_index].metrics) if slot >= 0]
    days = [schemas.record(slot).schema.retain_raw_days for slot in slots]
    return max((now_ns - count * DAY_NS for count in days if count is not None), default=0)


def _has_invalid_payment(terms: Terms, version: int, append_ns: int) -> bool:
    """Return whether an event has a payment that the log can't have yet, or that lies in the future."""
    if terms.payment is None:
        return False
    return version < V15_PAYMENTS or (terms.payment.paid_ns or 0) > append_ns + limits.TIME_FUTURE_NS_MAX


def _judge_grant_change(
    ledger: Ledger,
    schemas: SchemaTable,
    event: SingleEvent,
    properties: dict[str, str],
    feature_index: int,
    rules: LogRules,
    append_ns: int,
) -> int:
    terms, version = terms_of(event.value, properties), rules.version
    if (
        terms is None
        or not event.id
        or (terms.is_marked and version < V14_GRANT_MARKS)
        or (terms.starts_ns is not None and version < V15_PAYMENTS)
        or _has_invalid_payment(terms, version, append_ns)
        or (terms.overage_max is not None and ledger.features[feature_index].tracking_uids is None)
    ):
        return int(Reason.INVALID_GRANT)
    row = ledger.find_grant(
        event.account, feature_index, key_of(event.account, ledger.features[feature_index].uid, terms.changes)
    )
    if row < 0:
        return int(Reason.UNKNOWN_GRANT)
    if terms.starts_ns is not None:
        since_ns = max(terms.starts_ns, int(ledger.tables.grants[row]["starts_ns"]))
        if since_ns < rules.announced.sealed_ns:
            return int(Reason.PERIOD_SEALED)
        raw_ns = raw_events_since_ns(ledger, schemas, feature_index, append_ns)
        if since_ns < raw_ns and ledger.needs_raw_events(event.account, feature_index, since_ns):
            return int(Reason.INVALID_GRANT)
    if (payment := terms.payment) is not None:
        made = int(ledger.tables.grants[row]["offset"])
        if not ledger.is_priceable(event.account, feature_index, made):
            return int(Reason.INVALID_GRANT)
        if payment.recharge_ns not in {
            None,
            ledger.payments.of(event.account).get(made, Payment()).recharge_ns,
        }:
            return int(Reason.GRANT_CONFLICT)  # only a new grant pays for a recharge
    if version >= V14_FORWARDED_CHANGES or is_of_join(event.id):
        return _ACCEPTED
    # Replicas of lower versions would give the credits to both accounts, or revise another amount.
    if terms.revises >= 0 or (terms.changes_credits and was_moved_by_join(ledger, row)):
        return int(Reason.INVALID_GRANT)
    return _ACCEPTED


# ---------------------------------------------------------------- takes


def stale_chains(
    ledger: Ledger, schemas: SchemaTable, data: Bytes, columns: Ints, slots: Ints
) -> list[tuple[int, int]]:
    """Return the chains that need a recount before a payload's takes can be judged."""
    if not ledger.features or not ledger.tables.counters.item(LedgerCounters.HAS_STALE):
        return []
    ledger.sync_metrics(schemas)
    if not core.touches_stale_chain(
        data, columns, np.array(_feature_indexes_of(ledger, slots), np.int64), ledger.tables.native
    ):
        return []
    return [chain for chain in chains_of(ledger, schemas, data, columns, slots) if ledger.is_stale(*chain)]


def chains_of(
    ledger: Ledger, schemas: SchemaTable, data: Bytes, columns: Ints, slots: Ints
) -> list[tuple[int, int]]:
    """Return the distinct pairs of an account and a feature index on which a payload's takes draw."""
    ledger.sync_metrics(schemas)
    feature_indexes = _feature_indexes_of(ledger, slots)
    accounts, metrics, _, _ = taking_columns(data, columns)
    chains = {(account, feature_indexes[metric]) for account, metric in zip(accounts, metrics, strict=True)}
    return sorted(chain for chain in chains if chain[1] >= 0)


def _feature_indexes_of(ledger: Ledger, slots: Ints) -> list[int]:
    """Return for each metric the index of the feature that its events take or reserve; -1 for none."""
    return [
        ledger.feature_of_grants_metric(slot)
        if (drawing := ledger.current_draw(slot)) is None
        else drawing.feature_index
        for slot in slots.tolist()
    ]


def judge_fitting_takes(
    ledger: Ledger, data: Bytes, columns: Ints, schemas: SchemaTable, slots: Ints, append_ns: int
) -> list[Remaining] | None:
    """Do as `judge_takes` does, in less time, if all of a payload's takes are new and fit.

    None means that `judge_takes` has to decide. Nothing is changed.
    """
    if ledger.has_featureless_metric(schemas, slots) or columns[C_TIME_ENCODING] != ABSENT:
        return None
    if columns[C_EVENTS] == 1:
        only = _judge_single_take(ledger, data, columns, slots, append_ns)
        return None if only is None else [only]
    drawings = [one for one in map(ledger.current_draw, slots.tolist()) if one is not None]
    features = [one.feature_index for one in drawings]
    has_caps = ledger.caps is not None and not ledger.caps.feature_indexes.isdisjoint(features)
    if has_caps or len(drawings) < len(slots) or columns[C_EVENTS] > limits.FRESH_EVENTS_MAX:
        return None
    accounts, metrics = account_numbers(data, columns), metric_numbers(data, columns)
    balances = ledger.current_balances(accounts, np.array(features, np.int64)[metrics], append_ns)
    uids = [ledger.features[feature_index].uid for feature_index in features]
    events = zip(
        accounts.tolist(), metrics.tolist(), sent_values(data, columns).tolist(), balances, strict=True
    )
    found: list[Remaining] = []
    taken: dict[tuple[int, int], int] = {}  # by account and feature
    for event, (account, metric, value, balance) in enumerate(events):
        cost, chain = take_cost(drawings[metric], data, columns, event, value), (account, features[metric])
        used = taken.get(chain, 0)
        if balance is None or cost < 0 or not balance_covers(balance, used, cost):
            return None
        taken[chain] = used + cost
        left, resets_ns, over = _remaining_after(balance, used + cost, 0)
        found.append((left, resets_ns, over, None, None, uids[metric], None))
    return found


def _judge_single_take(
    ledger: Ledger, data: Bytes, columns: Ints, slots: Ints, append_ns: int
) -> Remaining | None:
    drawing = ledger.current_draw(int(slots[0]))
    if drawing is None:
        return None  # the event is no take, but may be a reservation
    event = read_event(data, columns, 0)
    cost = take_cost(drawing, data, columns, 0, event.value)
    balance = ledger.balance(event.account, drawing.feature_index, append_ns, append_ns)
    if cost < 0 or not balance_covers(balance, 0, cost):
        return None
    nearest = None
    if cost and (caps := ledger.caps) is not None and drawing.feature_index in caps.feature_indexes:
        over = _overage_after(balance, 0, cost)
        if balance.reserved or caps.judge(
            event.account,
            drawing.feature_index,
            cost,
            over,
            append_ns,
            append_ns,
            event.properties,
            checks=True,
            counts=False,
        ):
            return None
        nearest = _nearest_cap(caps, balance, cost, cost)
    left, resets_ns, over = _remaining_after(balance, cost, 0)
    return left, resets_ns, over, None, nearest, ledger.features[drawing.feature_index].uid, None


def _nearest_cap(caps: Caps, balance: FeatureBalance, taken: int, cost: int) -> CapRoom | None:
    """Return the nearest cap of the take that was just checked, unless the balance is the nearer limit.

    The nearer limit has room for fewer equal takes, or else resets later. `taken` is what the payload has
    taken, with this take if it is allowed.
    """
    if (cap := caps.nearest()) is None:
        return None
    takes = cap.left // cost + (cap.resets_ns < balance.resets_ns)
    return cap if not takes or balance_covers(balance, taken, takes * cost) else None


class _CapJudge:
    """Checks the events of one payload against their caps.

    Accepted events and open reservations count towards the caps provisionally, until
    `Caps.undo_tentative_counts`.
    """

    def __init__(self, ledger: Ledger, caps: Caps, data: Bytes, columns: Ints, append_ns: int) -> None:
        self._ledger, self.caps, self._append_ns = ledger, caps, append_ns
        self._data, self._columns = data, columns
        self._numbers: list[int] = property_numbers(data, columns).tolist()
        self._held: set[tuple[int, int]] = set()  # the chains whose reservations are already counted
        self._properties = b""  # the properties of the last event that was checked
        self._time_ns = append_ns  # the time of that event

    def refusal(
        self,
        event: int,
        account: int,
        feature_index: int,
        balance: FeatureBalance,
        taken: int,
        cost: int,
        time_ns: int,
        *,
        is_reservation: bool,
        counts: bool,
    ) -> CapRefusal | None:
        """Return the refusal of a cap that an event exceeds, or None.

        `taken` is the amount that earlier events of the payload have used or reserved. With `counts`, an
        event that fits is added to the caps' counts.
        """
        if balance.reserved and (account, feature_index) not in self._held:
            self._held.add((account, feature_index))
            self._ledger.count_reservations(account, feature_index, self._append_ns)
        properties = property_set_at(self._data, self._columns, self._numbers[event])
        if is_reservation and (hold := hold_of(parse_properties(properties))) is not None:
            properties, time_ns = property_set(hold.properties.items()), self._append_ns
        over, self._properties, self._time_ns = _overage_after(balance, taken, cost), properties, time_ns
        return self.caps.judge(
            account,
            feature_index,
            cost,
            over,
            time_ns,
            self._append_ns,
            properties,
            checks=True,
            counts=counts,
        )

    def shortage(
        self, account: int, feature_index: int, balance: FeatureBalance, used: int, cost: int
    ) -> Shortage | None:
        """Return the shortage of the event that a cap has just refused.

        None means that all budgets have room, apart from reservations. `used` is the usage of the payload's
        earlier events.
        """
        if self.caps.full_budget is None:
            return None
        over = _overage_after(balance, used - balance.held, cost)
        if not self._refuses(account, feature_index, cost, over) or (budget := self.caps.full_budget) is None:
            return None
        return Shortage(account, self._ledger.features[feature_index].uid, budget)

    def refuses_included(self, account: int, feature_index: int, cost: int) -> bool:
        """Return whether a cap refuses the last event even without overage, which no budget does."""
        return self._refuses(account, feature_index, cost, 0)

    def _refuses(self, account: int, feature_index: int, cost: int, over: int) -> bool:
        last = self._time_ns, self._append_ns, self._properties
        return (
            self.caps.judge(account, feature_index, cost, over, *last, checks=True, counts=False) is not None
        )

    def refusal_details(self, cap: CapRefusal) -> tuple[str, int | None, str]:
        """Return the refusing cap's code, what is left of it, and the last event's dimension value."""
        value = parse_properties(self._properties).get(cap.dimensions[0], "") if cap.dimensions else ""
        return cap.code, cap.left, value[: limits.REFUSAL_VALUE_CHARACTERS_MAX]


def judge_takes(
    ledger: Ledger,
    blocks: LivingBlocks | None,
    data: Bytes,
    columns: Ints,
    schemas: SchemaTable,
    slots: Ints,
    append_ns: int,
    verdicts: Bytes,
    keys: Sequence[tuple[Hashable, ...]],
    refused: list[Refusal],
) -> list[Remaining]:
    """Refuse the takes for which too little is left. Return what the account has left after each event.

    Args:
        ledger: the ledger as of the log's end.
        blocks: the leader's signs of life. None trusts the verdicts of takeovers.
        data: the payload.
        columns: where its columns lie.
        schemas: the partition's schemas.
        slots: the slots of the payload's metrics.
        append_ns: the record's append time.
        verdicts: the events' verdicts so far. Refusals are written here.
        keys: for each event, the hashes that its repeats share with it. A repeat of an event that this
            payload has accepted takes nothing; the judge gives it its verdict later.
        refused: the list to which the refused events are appended.
    """
    try:
        return _judge_takes(ledger, blocks, data, columns, schemas, slots, append_ns, verdicts, keys, refused)
    finally:
        if ledger.caps is not None:
            ledger.caps.undo_tentative_counts()


def logged_refusals(
    ledger: Ledger, data: Bytes, columns: Ints, schemas: SchemaTable, append_ns: int, verdicts: Bytes
) -> list[Refusal]:
    """Recompute why the takes of a logged record were refused, with the same result as its leader.

    `ledger` must be in its state before the record. Only the events of refused accounts are judged again.
    """
    if _LIMIT_REACHED not in verdicts.tobytes():
        return []
    is_refused = verdicts == _LIMIT_REACHED
    accounts = taking_columns(data, columns)[0]
    only = {accounts[event] for event in np.flatnonzero(is_refused).tolist()}
    slots, again = (
        schemas.metrics_of(data, columns).slots,
        np.where(is_refused, np.uint8(_ACCEPTED), verdicts),
    )
    refused: list[Refusal] = []
    try:  # repeated ids already have their verdicts, so no keys are needed
        keys = [()] * len(verdicts)
        _judge_takes(ledger, None, data, columns, schemas, slots, append_ns, again, keys, refused, only)
    finally:
        if ledger.caps is not None:
            ledger.caps.undo_tentative_counts()
    return refused


def _judge_takes(
    ledger: Ledger,
    blocks: LivingBlocks | None,
    data: Bytes,
    columns: Ints,
    schemas: SchemaTable,
    slots: Ints,
    append_ns: int,
    verdicts: Bytes,
    keys: Sequence[tuple[Hashable, ...]],
    refused: list[Refusal],
    only: Container[int] | None = None,
) -> list[Remaining]:
    remaining_after: list[Remaining] = []
    # By account, feature index and `draws_on`: the amounts that competing events of this payload have used
    # and reserved.
    taken: dict[tuple[int, int, int], tuple[int, int]] = {}
    known: set[Hashable] = set()
    if not ledger.sync_metrics(schemas):
        verdicts[verdicts == _ACCEPTED] = int(Reason.NO_FEATURE)
        return [_NOTHING_REMAINS] * len(verdicts)
    drawings = [ledger.current_draw(slot) for slot in slots.tolist()]
    feature_indexes = _feature_indexes_of(ledger, slots)
    accounts, metrics, values, times = taking_columns(data, columns)
    balances = ledger.current_balances(
        np.array(accounts, np.uint64), np.array(feature_indexes, np.int64)[metrics], append_ns
    )
    capped = frozenset() if ledger.caps is None else ledger.caps.feature_indexes.intersection(feature_indexes)
    by_caps = _CapJudge(ledger, ledger.caps, data, columns, append_ns) if capped and ledger.caps else None
    waits = Waits(ledger, append_ns)
    events = zip(accounts, metrics, values, times, verdicts.tolist(), keys, balances, strict=True)
    for event, (account, metric, value, sent_ns, verdict, key, present) in enumerate(events):
        if only is not None and account not in only:
            continue
        drawing, feature_index = drawings[metric], feature_indexes[metric]
        if feature_index < 0:
            if verdict == _ACCEPTED:
                verdicts[event] = int(Reason.NO_FEATURE)
            remaining_after.append(_NOTHING_REMAINS)
            continue
        request, is_new = None, verdict == _ACCEPTED and known.isdisjoint(key)
        if drawing is None:
            single = read_event(data, columns, event)
            terms = parse_properties(single.properties)
            request = hold_request(ledger, account, feature_index, single.id, terms, append_ns)
            cost, until_ns = _reserved_amount_and_expiry(request, append_ns, verdict)
            if request is not None and blocks is not None:
                if is_new and request.is_takeover and not blocks.may_take_over(request):
                    verdicts[event], is_new = _OTHER_ATTEMPT, False
                elif verdict in _RETRIES and until_ns and not blocks.admit_retry(ledger, request):
                    until_ns = 0  # for this block, the reservation has ended
        else:
            if TIME_ABSENT != sent_ns < append_ns:
                drawing = ledger.draw_at(int(slots[metric]), sent_ns)
            cost, until_ns = take_cost(drawing, data, columns, event, value), -1
        is_reservation = until_ns >= 0
        time_ns = append_ns if sent_ns == TIME_ABSENT else sent_ns
        balance = (
            present
            if present is not None and time_ns >= append_ns
            else ledger.balance(account, feature_index, append_ns, time_ns)
        )
        used, reserved = taken.get((account, feature_index, balance.draws_on), (0, 0))
        fits = balance_covers(balance, used + reserved, cost) or (
            request is not None and request.is_takeover and not cost  # the amount is held already
        )
        cap = nearest = refusal = None
        retry_ns = 0  # when the balance may cover the cost, if it doesn't now
        if not fits and (is_new or verdict == _REPEAT):
            balance = waits.with_next_grant(account, feature_index, balance)
            if only is None:  # a logged refusal gets no response
                retry_ns = waits.retry_ns(account, feature_index, balance, used, reserved, cost)
        # The response to a retried chunk names the cap too, in case its first attempt was refused.
        if by_caps is not None and feature_index in capped and cost > 0 and (is_new or verdict == _REPEAT):
            cap = by_caps.refusal(
                event,
                account,
                feature_index,
                balance,
                used + reserved,
                cost,
                time_ns,
                is_reservation=is_reservation,
                counts=is_new and fits,
            )
            if not is_reservation and (fits or cap is not None):
                own = cost if is_new and cap is None else 0
                nearest = _nearest_cap(by_caps.caps, balance, used + reserved + own, cost)
            if cap is not None and only is None:
                cap = waits.with_budget_wait(account, feature_index, cap, by_caps.caps.full_budget, cost)
            if cap is not None and not fits:
                cap = msgspec.structs.replace(cap, retry_ns=max(cap.retry_ns, retry_ns))
        record = ledger.features[feature_index]
        if cap is not None or retry_ns:
            title, unit = record.feature.name or record.feature.code, record.feature.unit
            refusal = TakeRefusal(
                title,
                unit.name if unit else "",
                min(cost, limits.VALUE_MAX),
                is_reservation,
                retry_ns if cap is None else cap.retry_ns,
                balance.is_too_old,
            )
        if is_new:
            if cost < 0:
                verdicts[event] = int(Reason.VALUE_OUT_OF_RANGE)
            elif fits and cap is None:
                uses, reserves = (0, cost) if is_reservation else (cost, 0)
                used, reserved = used + uses, reserved + reserves
                for draws_on in _COMPETING_DRAWS[balance.draws_on]:
                    earlier = taken.get((account, feature_index, draws_on), (0, 0))
                    taken[account, feature_index, draws_on] = (earlier[0] + uses, earlier[1] + reserves)
                if is_reservation:
                    waits.note_reservation(account, feature_index, until_ns, cost)
                    if request is not None and request.block and blocks is not None:
                        blocks.note(ledger, request.key, request.block)
                known.update(key)
            else:
                verdicts[event] = _LIMIT_REACHED
                left, _, over = _remaining_after(balance, used, reserved)
                by_cap = ("", None, "") if cap is None or by_caps is None else by_caps.refusal_details(cap)
                row = RefusalRow(append_ns, cost, left, over, is_reservation, *by_cap)
                if not is_reservation or not _is_share(read_event(data, columns, event)):
                    if fits and by_caps is not None:
                        shortage = by_caps.shortage(account, feature_index, balance, used, cost)
                    else:
                        # What the payload has taken of ended windows isn't missing from the present balance.
                        needs = cost if balance.draws_on & PAST else used + cost
                        current = balance if time_ns >= append_ns else None
                        shortage = _balance_shortage(
                            ledger, account, feature_index, current, needs, append_ns
                        )
                    is_capped = bool(
                        shortage
                        and cap
                        and by_caps
                        and by_caps.refuses_included(account, feature_index, cost)
                    )
                    refused.append(Refusal(account, feature_index, row, shortage, is_capped))
        left, resets_ns, over = _remaining_after(balance, used, reserved)
        if balance.is_too_old:  # only a recount finds what the event's window has left
            left, over = _UNKNOWN, 0
        is_held = is_reservation and not (is_new and (cap is not None or not fits))
        remaining_after.append(
            (left, until_ns if is_held else resets_ns, over, cap, nearest, record.uid, refusal)
        )
    return remaining_after


def _is_share(event: SingleEvent) -> bool:
    """Return whether a reservation is a share. If that is refused, the client asks about each take."""
    hold = hold_of(parse_properties(event.properties))
    return hold is not None and hold.properties == SHARE_PROPERTIES


def _balance_shortage(
    ledger: Ledger, account: int, feature_index: int, current: FeatureBalance | None, wanted: int, now_ns: int
) -> Shortage | None:
    """Return the shortage of an event that its balance doesn't cover; None if the account can go on.

    It can if only reservations are in the way, or if a late event has met an ended window.
    """
    balance = current or ledger.balance(account, feature_index, now_ns, now_ns)
    if balance_covers(balance, -balance.held, wanted):
        return None
    return Shortage(account, ledger.features[feature_index].uid)


def _overage_after(balance: FeatureBalance, taken: int, cost: int) -> int:
    """Return the overage of a cost, plus that of reservations and of the payload's earlier events."""
    return 0 if balance.left == UNLIMITED else max(balance.held + taken + cost - max(balance.left, 0), 0)


def _remaining_after(balance: FeatureBalance, used: int, reserved: int) -> tuple[int, int, int]:
    """Return what is left, its reset and the overage after a payload's events have `used` and `reserved`."""
    left, resets_ns, over, _, held, _, _, _ = balance
    if left == UNLIMITED:
        return left, resets_ns, over
    if used <= left - held - reserved:
        return left - held - reserved - used, resets_ns, over
    return 0, resets_ns, min(over + max(used - max(left, 0), 0), limits.VALUE_MAX)


def take_cost(drawing: MetricDraw, data: Bytes, columns: Ints, event: int, value: int) -> int:
    """Return the cost of a payload's event. It is negative for a negative value, even at a rate of 0."""
    if value < 0 and not drawing.counts:
        return -1
    has_rates = drawing.draw.by is not None
    properties = parse_properties(read_event(data, columns, event).properties) if has_rates else {}
    return event_cost(drawing.draw, value, properties, counts=drawing.counts)


def _reserved_amount_and_expiry(request: HoldRequest | None, append_ns: int, verdict: int) -> tuple[int, int]:
    """Return the amount that an event adds to the reserved one, and when its reservation expires.

    The amount is -1 if the event is no valid reservation. For an event that isn't accepted, the time is that
    of the existing reservation with its id, or 0 if there is none.
    """
    if request is None:
        return -1, 0  # the caller rejects a negative cost as out of range
    present, hold = request.present, request.hold
    expires_ns = present.expires_ns if present is not None and present.expires_ns > append_ns else 0
    amount = 0 if request.is_takeover and expires_ns else hold.amount
    return amount, append_ns + hold.for_ns if verdict == _ACCEPTED else expires_ns
