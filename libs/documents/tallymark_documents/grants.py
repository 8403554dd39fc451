"""The JSON document for a grant and its balance."""

from __future__ import annotations

import msgspec

from tallymark import GrantState
from tallymark_documents import values
from tallymark_protocol.model import Every, Limit
from tallymark_protocol.periods.instants import rfc3339, to_ns
from tallymark_protocol.values.identifiers import text_of_event_id


class GrantDocument(msgspec.Struct, frozen=True, kw_only=True):
    """A grant and its current balance."""

    id: str | None
    amount: str | None
    left: str | None
    used: str
    overage: str
    every: Every | None
    starts_at: str
    expires_at: str | None
    resets_at: str | None
    limit: Limit
    max_overage: str | None


def grant_document(grant: GrantState, decimals: int | None) -> GrantDocument:
    """Return a grant with its amounts in units."""
    return GrantDocument(
        id=None if grant.id is None else text_of_event_id(grant.id),
        amount=values.shown_amount(grant.amount, decimals),
        left=values.shown_amount(grant.left, decimals),
        used=values.shown(grant.used, decimals),
        overage=values.shown(grant.overage, decimals),
        every=grant.every,
        starts_at=rfc3339(to_ns(grant.starts_at)),
        expires_at=values.shown_instant(grant.expires_at),
        resets_at=values.shown_instant(grant.resets_at),
        limit=grant.limit,
        max_overage=values.shown_amount(grant.max_overage, decimals),
    )
