"""Applies the events that create or change grants, and those that begin or end reservations.

A grant whose credits a join has moved keeps the amount 0. The ledger only notes a new amount for such a
grant, and a gateway forwards the change to the grant that has received the credits (ADR 30).
"""

from __future__ import annotations

from itertools import takewhile
from typing import Final

import numpy as np
from msgspec.structs import replace

from tallymark_core.layouts import LedgerCounters
from tallymark_core.library import core
from tallymark_protocol.chunks.payload import parse_properties
from tallymark_protocol.chunks.single_events import SingleEvent, account_numbers, read_event
from tallymark_protocol.definitions.debt_moves import debt_step_of
from tallymark_protocol.definitions.features import (
    EVERY_ADDED,
    JOIN_PREFIX,
    Terms,
    ended_by,
    hold_of,
    is_forwarded,
    is_of_join,
    moves_credits,
    terms_of,
)
from tallymark_protocol.definitions.payments import Payment
from tallymark_protocol.definitions.takeovers import block_of, replaced_by
from tallymark_store.fold.rules import (
    V7_EXACT_REFUNDS,
    V14_DEBT,
    V14_FORWARDED_CHANGES,
    V15_ROLL_FORWARDS,
    V15_TAKEOVERS,
)
from tallymark_store.ledger.grants.grant_events import GrantEvents, key_of
from tallymark_store.ledger.notes import (
    AmountAfterMove,
    AmountBackdated,
    AmountForwarded,
    ChangeToForward,
    FormerTerms,
    GrantAmountRevised,
    GrantMoved,
    revised_amount,
)
from tallymark_store.ledger.rules.phases import has_proration
from tallymark_store.ledger.state import LedgerState
from tallymark_store.ledger.storage.arrays import Bytes, Ints
from tallymark_store.ledger.storage.marks import MarkChange
from tallymark_store.ledger.storage.payments import PaymentChange
from tallymark_store.ledger.storage.tables import Rows
from tallymark_store.ledger.updates import debts, draws
from tallymark_store.ledger.updates.recharges import note_payment
from tallymark_store.ledger.updates.settlements import build_reservation, taken_over

# More consecutive grants than this count as an import, whose recounts run in the background.
_URGENT_GRANTS_MAX: Final = 16


def make_grants(
    ledger: LedgerState,
    data: Bytes,
    columns: Ints,
    found: GrantEvents,
    first: int,
    end: int,
    offset: int,
    append_ns: int,
    *,
    version: int,
) -> None:
    """Create the grants of the events `[first, end)` of `found`."""
    feature_indexes, events = found.feature_indexes[first:end], found.events[first:end]
    if ledger.histories_ns <= append_ns:
        _mark_moved_grants(ledger, data, columns, events, offset)
    reviewed = {
        feature_index: account_numbers(data, columns)[events[feature_indexes == feature_index]]
        for feature_index in sorted(set(feature_indexes.tolist()))
        if ledger.features[feature_index].feature.has_marks
    }
    for feature_index, accounts in reviewed.items():
        draws.check_alerts(ledger, accounts, feature_index, offset, append_ns)
    patterns = found.patterns[found.pattern_of[first:end]] if ledger.shed.latest_ns else None
    is_backdated = (found.patterns["starts_ns"] < append_ns) & (found.patterns["every"] != EVERY_ADDED)
    if ledger.prorates_by_windows and is_backdated.any():
        chosen = is_backdated[found.pattern_of[first:end]]
        _flag_prorated_chains_stale(
            ledger,
            account_numbers(data, columns)[events[chosen]].tolist(),
            feature_indexes[chosen].tolist(),
            offset,
        )
    if found.marked:
        _mark_new_grants(
            ledger, account_numbers(data, columns)[events].tolist(), found, first, offset, append_ns, version
        )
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
            ledger.tables.with_capacity(),
        )
    if patterns is not None and (is_old := patterns["starts_ns"] < ledger.shed.latest_ns).any():
        _flag_shed_chains_stale(
            ledger, account_numbers(data, columns)[events[is_old]].tolist(), patterns[is_old], offset
        )
    for feature_index, accounts in reviewed.items():
        draws.check_alerts(ledger, accounts, feature_index, offset, append_ns)
    for feature_index in filter(ledger.may_have_debt, sorted(set(feature_indexes.tolist()))):
        granted = account_numbers(data, columns)[events[feature_indexes == feature_index]]
        debts.flag_debtors_stale(ledger, granted.tolist(), feature_index, offset)
    # A caller who tops up an account expects the new balance at once, even right after a late event's
    # recount.
    if ledger.tables.counters.item(LedgerCounters.HAS_STALE) and len(events) <= _URGENT_GRANTS_MAX:
        chains = zip(account_numbers(data, columns)[events].tolist(), feature_indexes.tolist(), strict=True)
        ledger.urgent_recounts |= dict.fromkeys(chain for chain in chains if ledger.is_stale(*chain))


def _mark_moved_grants(ledger: LedgerState, data: Bytes, columns: Ints, events: Ints, offset: int) -> None:
    """Mark the new grants by which joins move credits. A grant's row has only the hash of its id."""
    if len(events) <= _URGENT_GRANTS_MAX or JOIN_PREFIX.encode() in data.tobytes():
        for position in events.tolist():
            if moves_credits((event := read_event(data, columns, position)).id, {}):
                change = MarkChange(offset + position, 0, None, None, is_moved_in=True)
                ledger.marks.add(event.account, change, offset)


def _mark_new_grants(
    ledger: LedgerState,
    accounts: list[int],
    found: GrantEvents,
    first: int,
    offset: int,
    append_ns: int,
    version: int,
) -> None:
    """Store the marks and payments of the events of `found` from `first` on, which belong to `accounts`."""
    for index, account in enumerate(accounts, first):
        if (terms := found.marked.get(found.pattern_of.item(index))) is None:
            continue
        grant = offset + found.events.item(index)
        if terms.is_marked:
            ledger.marks.add(account, MarkChange(grant, 0, terms.is_paid, terms.label), offset)
        if terms.payment is not None:
            payment = _dated(terms.payment, terms.starts_ns or append_ns, append_ns)
            ledger.payments.add(account, PaymentChange(grant, append_ns, payment), offset)
            note_payment(ledger, account, found.feature_indexes.item(index), payment, offset, append_ns)
        elif terms.is_paid and (terms.starts_ns or 0) > append_ns and version >= V15_ROLL_FORWARDS:
            _note_early_payment(ledger, account, grant, offset, append_ns)


def _note_early_payment(ledger: LedgerState, account: int, grant: int, offset: int, append_ns: int) -> None:
    """Note that a grant is paid before it starts. A grant without a payment counts as paid at its start."""
    if grant not in ledger.payments.of(account):
        ledger.payments.add(account, PaymentChange(grant, append_ns, Payment(paid_ns=append_ns)), offset)


def note_early_payments(ledger: LedgerState, offset: int, append_ns: int) -> None:
    """Date the paid grants that haven't started when rules version 15 begins."""
    grants = ledger.tables.grants if ledger.features else None
    future = [] if grants is None else grants[grants["starts_ns"] > append_ns][["account", "offset"]].tolist()
    for account, grant in sorted(future):
        if grant in ledger.marks.paid(account, ever=False):
            _note_early_payment(ledger, account, grant, offset, append_ns)


def _dated(payment: Payment, starts_ns: int, append_ns: int) -> Payment:
    """Return a grant's first payment with a time: by default the grant's start, or now if that is earlier."""
    return Payment(paid_ns=min(starts_ns, append_ns)).changed_by(payment)


def _flag_prorated_chains_stale(
    ledger: LedgerState, accounts: list[int], feature_indexes: list[int], offset: int
) -> None:
    """Flag the chains whose plan may be prorated from a default allowance that a new grant replaces."""
    for account, feature_index in zip(accounts, feature_indexes, strict=True):
        if any(map(has_proration, ledger.subscriptions.of(account).values())):
            first = core.first_grant(ledger.tables.native, account, feature_index)
            if first >= 0 and ledger.is_recounted(feature_index):
                ledger.make_stale(first, offset)


def _flag_shed_chains_stale(ledger: LedgerState, accounts: list[int], patterns: Rows, offset: int) -> None:
    """Flag the chains for a recount in which a new grant may cover shed usage.

    The core does the same for the usage rows that are in the tables.
    """
    firsts = [
        core.first_grant(ledger.tables.native, account, feature_index)
        for account, (feature_index, starts_ns) in zip(
            accounts, patterns[["feature", "starts_ns"]].tolist(), strict=True
        )
        if max(starts_ns, 0) <= ledger.shed.of(account, feature_index).last_ns
    ]
    ledger.tables.make_stale(offset, np.array(firsts, np.int64))


def apply_grant_or_reservation(
    ledger: LedgerState,
    event: SingleEvent,
    feature_index: int,
    offset: int,
    append_ns: int,
    *,
    position: int,
    version: int,
) -> None:
    """Apply an event that changes a grant, that moves debt, or that begins or ends a reservation.

    `offset` is that of the event's record, and `position` is the event's index in the record.
    """
    record, properties = ledger.features[feature_index], parse_properties(event.properties)
    if ended := ended_by(properties):
        key = key_of(event.account, record.uid, ended).tobytes()
        ledger.reservations.put(offset, event.account, feature_index, key, None)
    elif hold := hold_of(properties):
        block = block_of(properties) if version >= V15_TAKEOVERS else b""
        replaced = replaced_by(properties) if block else b""
        key = key_of(event.account, record.uid, replaced or event.id).tobytes()
        held = build_reservation(ledger, hold, event.account, feature_index, offset, append_ns)
        if replaced:
            held = taken_over(ledger.reservations.find(event.account, feature_index, key, append_ns), held)
        elif block:
            ledger.reservations.make_room_for_block(offset, event.account, feature_index, append_ns)
        if block:
            held = held._replace(block=block)
        ledger.reservations.put(offset, event.account, feature_index, key, held)
    elif version >= V14_DEBT and (step := debt_step_of(event.id, properties)):
        debts.apply_debt_step(
            ledger, step, event.account, feature_index, offset, append_ns, position=position
        )
    elif (terms := terms_of(event.value, properties)) is not None and terms.changes:
        row = ledger.find_grant(
            event.account, feature_index, key_of(event.account, record.uid, terms.changes)
        )
        if row >= 0:
            draws.check_alerts(ledger, [event.account], feature_index, offset, append_ns)
            _apply_change(ledger, row, event.id, terms, offset, append_ns, position=position, version=version)
            draws.check_alerts(ledger, [event.account], feature_index, offset, append_ns)


def _apply_change(
    ledger: LedgerState,
    row: int,
    event_id: bytes,
    terms: Terms,
    offset: int,
    append_ns: int,
    *,
    position: int,
    version: int,
) -> None:
    grant = ledger.tables.grants[row]
    account, feature_index, made = int(grant["account"]), int(grant["feature"]), int(grant["offset"])
    forwards = version >= V14_FORWARDED_CHANGES and not is_of_join(event_id)
    if terms.starts_ns is not None and terms.amount is not None:
        _backdate_amount(ledger, row, terms.starts_ns, terms.amount, offset, append_ns, position=position)
    if forwards and (terms.changes_credits or terms.revises >= 0) and was_moved_by_join(ledger, row):
        ledger.notes.add(ChangeToForward(offset, account, feature_index, made, offset + position))
        if version >= V15_ROLL_FORWARDS:
            _note_amount_after_move(ledger, row, terms, offset, append_ns, position=position)
        terms = terms._replace(amount=None)
    if terms.is_marked:
        ledger.marks.add(account, MarkChange(made, append_ns, terms.is_paid, terms.label), offset)
    if (payment := terms.payment) is not None:
        if made not in ledger.payments.of(account):
            payment = _dated(payment, int(grant["starts_ns"]), append_ns)
        time_ns = append_ns if terms.starts_ns is None else min(terms.starts_ns, append_ns)
        ledger.payments.add(account, PaymentChange(made, time_ns, payment), offset)
    elif terms.is_paid and int(grant["starts_ns"]) > append_ns and version >= V15_ROLL_FORWARDS:
        _note_early_payment(ledger, account, made, offset, append_ns)
    if terms.revised:
        _revise_grant(ledger, row, terms.revised, terms.revises if forwards else -1, offset)
        return
    is_described = terms.is_marked or terms.payment is not None
    if is_described and (terms.amount, terms.overage_max, terms.expires_ns) == (None, None, None):
        return
    _change_grant(ledger, row, terms, offset, append_ns, has_v7_rules=version >= V7_EXACT_REFUNDS)
    if terms.amount == 0 and is_of_join(event_id) and append_ns >= ledger.terms_ns:
        _add_moved_note(ledger, row, offset)
    elif (
        forwards
        and terms.amount is not None
        and is_forwarded(event_id)
        and ledger.is_recounted(feature_index)
    ):
        count = sum(one.grant == made for one in ledger.notes.of(account, feature_index, FormerTerms))
        ledger.notes.add(AmountForwarded(offset, account, feature_index, made, offset + position, count))


def changes_to_forward(ledger: LedgerState, account: int, feature_index: int) -> dict[int, tuple[int, int]]:
    """Return `GrantBalance.to_forward` for each of an account's moved grants, by the grant's offset."""
    found = {one.grant: (0, 0) for one in ledger.notes.of(account, feature_index, GrantMoved)}
    for note in ledger.notes.of(account, feature_index, ChangeToForward) if found else ():
        start, end = found[note.grant]
        found[note.grant] = start if end else note.event, note.event + 1
    return found


def was_moved_by_join(ledger: LedgerState, row: int) -> bool:
    """Return whether a join has moved what was left of a grant to another account."""
    grant = ledger.tables.grants[row]
    moved = ledger.notes.of(int(grant["account"]), int(grant["feature"]), GrantMoved)
    return any(one.grant == grant["offset"] for one in moved)


def _note_amount_after_move(
    ledger: LedgerState, row: int, terms: Terms, offset: int, append_ns: int, *, position: int
) -> None:
    grant = ledger.tables.grants[row]
    chain, made = (int(grant["account"]), int(grant["feature"])), int(grant["offset"])
    if terms.amount is not None:
        since_ns = append_ns if terms.starts_ns is None else min(terms.starts_ns, append_ns)
        ledger.notes.add(AmountAfterMove(offset, *chain, made, offset + position, since_ns, terms.amount))
    elif (note := ledger.notes.amounts_after_moves(*chain).get(terms.revises)) and note.grant == made:
        ledger.notes.add(replace(note, offset=offset, amount=revised_amount(note.amount, terms.revised)))


def _add_moved_note(ledger: LedgerState, row: int, offset: int) -> None:
    grant = ledger.tables.grants[row]
    if (feature_index := int(grant["feature"])) in ledger.versions.recount_starts:
        ledger.notes.add(GrantMoved(offset, int(grant["account"]), feature_index, int(grant["offset"])))


def end_grant(ledger: LedgerState, row: int, offset: int, append_ns: int) -> None:
    """Let a grant expire now."""
    _change_grant(ledger, row, Terms(None, None, None, append_ns), offset, append_ns, has_v7_rules=True)


def _change_grant(
    ledger: LedgerState, row: int, terms: Terms, offset: int, append_ns: int, *, has_v7_rules: bool
) -> None:
    if append_ns >= ledger.tables.grants[row]["window_end"]:
        draws.renew_grant_row(ledger, row, offset, append_ns)
    _save_former_terms(ledger, row, offset, append_ns)
    grant = ledger.tables.save_grant(offset, row)
    if terms.amount is not None:
        grant["amount"] = terms.amount
    if terms.overage_max is not None:
        grant["overage_max"] = terms.overage_max
    if terms.expires_ns is not None:
        # From rules version 7 on, a grant can't expire in the past. Events have drawn on it until now, and
        # voiding one of them must refund this grant and no other.
        was_until_ns = min(int(grant["expires_ns"]), append_ns)
        grant["expires_ns"] = max(terms.expires_ns, was_until_ns) if has_v7_rules else terms.expires_ns


def _backdate_amount(
    ledger: LedgerState, row: int, since_ns: int, amount: int, offset: int, append_ns: int, *, position: int
) -> None:
    """Give a grant an amount from `since_ns` until now, or until a join has moved its credits."""
    grant, notes = ledger.tables.grants[row], ledger.notes
    account, feature_index, made = int(grant["account"]), int(grant["feature"]), int(grant["offset"])
    moves = {one.offset for one in notes.of(account, feature_index, GrantMoved) if one.grant == made}
    former = [one for one in notes.of(account, feature_index, FormerTerms) if one.grant == made]
    # A move from before rules version 13 is noted long after it has set the amount to 0.
    until_ns = next((one.until_ns if one.amount else 0 for one in former if one.offset in moves), append_ns)
    since_ns = max(since_ns, int(grant["starts_ns"]))
    if since_ns < until_ns and ledger.is_recounted(feature_index):
        event = offset + position
        notes.add(AmountBackdated(offset, account, feature_index, made, event, since_ns, until_ns, amount))
        ledger.make_stale(core.first_grant(ledger.tables.native, account, feature_index), offset)


def _revise_grant(ledger: LedgerState, row: int, difference: int, revises: int, offset: int) -> None:
    """Retroactively change an amount of a grant, for the time until the grant's amount was next changed.

    `revises` is the offset of the forwarded change that set the amount, or -1 for the original amount.
    """
    grant = ledger.tables.save_grant(offset, row)
    account, feature_index, made = int(grant["account"]), int(grant["feature"]), int(grant["offset"])
    if (dated := ledger.notes.backdated_amounts(account, feature_index).get(revises)) and dated.grant == made:
        ledger.notes.add(replace(dated, offset=offset, amount=revised_amount(dated.amount, difference)))
        ledger.make_stale(core.first_grant(ledger.tables.native, account, feature_index), offset)
    forwarded = [one for one in ledger.notes.of(account, feature_index, AmountForwarded) if one.grant == made]
    start = {-1: 0, **{one.event: one.former_count for one in forwarded}}.get(revises)
    if start is None:
        return  # the change came after the grant's move, and so has set no other amount here
    end = next((one.former_count for one in forwarded if one.event > revises), None)
    former = [one for one in ledger.notes.former_terms(account, feature_index) if one.grant == made][
        start:end
    ]
    # A join that moves the grant's balance counts as a change too, even if the amount was already 0.
    moves = [one.offset for one in ledger.notes.of(account, feature_index, GrantMoved) if one.grant == made]
    before_move = (one for one in former if not moves or one.offset <= moves[0])
    same = list(takewhile(lambda one: one.amount == former[0].amount, before_move))
    if same:
        ledger.notes.add(
            GrantAmountRevised(offset, account, feature_index, made, same[-1].until_ns, difference, start)
        )
    is_last = not moves and end is None and len(same) == len(former)
    if is_last and all(one.amount == grant["amount"] for one in same):
        grant["amount"] = revised_amount(int(grant["amount"]), difference)
    if ledger.is_recounted(feature_index):
        ledger.make_stale(core.first_grant(ledger.tables.native, account, feature_index), offset)


def _save_former_terms(ledger: LedgerState, row: int, offset: int, append_ns: int) -> None:
    """Save the terms of a grant that is about to change in a `FormerTerms` note, for recounts."""
    grant = ledger.tables.grant(row)
    account, feature_index = int(grant["account"]), int(grant["feature"])
    if not ledger.is_recounted(feature_index):
        return
    terms = (int(grant[name]) for name in ("amount", "overage_max", "expires_ns"))
    ledger.notes.add(FormerTerms(offset, account, feature_index, int(grant["offset"]), append_ns, *terms))
    first = core.first_grant(ledger.tables.native, account, feature_index)
    ledger.tables.save_grant(offset, first)["changed_ns"] = append_ns
    has_usage = core.has_usage_from(ledger.tables.native, first, append_ns)  # an earlier event of this record
    if has_usage or debts.has_had_debt(ledger, account, feature_index):
        ledger.make_stale(first, offset)
