"""Reads the amounts of the grants whose credits a join has moved. Recount stale chains first."""

from __future__ import annotations

from collections.abc import Iterable

from tallymark_protocol import limits
from tallymark_protocol.definitions.features import UNLIMITED
from tallymark_protocol.messages import MovedGrant
from tallymark_protocol.values.identifiers import encode_event_id
from tallymark_store.ledger.grants.grant_events import key_of
from tallymark_store.ledger.recount.account_grants import AccountGrants
from tallymark_store.ledger.recount.unmoved_amounts import missed_amounts, unmoved_amounts
from tallymark_store.ledger.state import LedgerState
from tallymark_store.ledger.storage.tables import read_int128


def moved_grants(
    ledger: LedgerState, account: int, feature_index: int, ids: Iterable[str]
) -> list[MovedGrant]:
    """Return an account's moved grants, with their ids if those are among `ids`.

    A grant is left out if it has been unlimited, or if the ledger may lack its amount at the move.
    """
    chain, rows = (account, feature_index), ledger.tables.grants
    had = {grant: one.amount for grant, one in ledger.notes.terms_at_moves(*chain).items()}
    if not had or not ledger.is_recounted(feature_index):
        return []
    first = {grant: one.amount for grant, one in ledger.notes.first_terms(*chain).items()}
    uid = ledger.features[feature_index].uid
    ids_by_row = {ledger.find_grant(*chain, key_of(account, uid, encode_event_id(one))): one for one in ids}
    row_of = {rows["offset"].item(row): row for row in ledger.tables.chain(*chain)}
    changed = {one.grant for one in ledger.notes.amounts_after_moves(*chain).values()}
    found = []
    for grant in AccountGrants(ledger, *chain).all:
        # A move before rules version 13 is noted long after it has lowered the amount.
        if (offset := grant.offset) not in had or grant.starts_ns < ledger.terms_ns:
            continue
        since_ns, amount = unmoved_amounts(ledger, *chain, grant)[-1]
        # A refund that fails may restore the amount at the move, after a gateway has forwarded the refund.
        has_changed = offset in changed or bool(missed_amounts(ledger, *chain, grant))
        if UNLIMITED not in {first[offset], had[offset], amount}:
            used = min(read_int128(rows["used"][row_of[offset]]), limits.VALUE_MAX)
            change = (since_ns, amount) if has_changed or amount != had[offset] else None
            name = ids_by_row.get(row_of[offset], "")
            found.append(MovedGrant(offset, name, first[offset], had[offset], used, change))
    return found
