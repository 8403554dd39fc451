"""The JSON document for a grant and its balance."""

from __future__ import annotations

import msgspec

from tallymark import GrantState
from tallymark_documents.fields.conversion import convert
from tallymark_documents.fields.kinds import Timestamp, Units
from tallymark_protocol.model import Every, Limit
from tallymark_protocol.values.identifiers import text_of_event_id


class GrantDocument(msgspec.Struct, frozen=True, kw_only=True):
    """A grant and its current balance."""

    id: str | None
    amount: Units | None
    left: Units | None
    used: Units
    overage: Units
    every: Every | None
    starts_at: Timestamp
    expires_at: Timestamp | None
    resets_at: Timestamp | None
    limit: Limit
    max_overage: Units | None
    paid: bool  # Whether the customer has bought the amount.
    label: str  # What the customer sees. Empty if the grant has no label.


def grant_document(grant: GrantState, decimals: int | None) -> GrantDocument:
    """Return a grant with its amounts in units."""
    return convert(
        GrantDocument, grant, decimals, id=None if grant.id is None else text_of_event_id(grant.id)
    )
