"""The JSON documents for keys and customer tokens."""

from __future__ import annotations

import msgspec

from tallymark import Key
from tallymark_documents import values
from tallymark_protocol.periods.instants import rfc3339, to_ns


class KeyOut(msgspec.Struct, frozen=True, kw_only=True):
    """A key. Its `secret` is returned only on creation; callers send it as `Authorization: Bearer …`."""

    name: str
    allow: list[str]
    accounts: list[str]
    metrics: list[str]
    created_at: str
    expires_at: str | None
    secret: str | msgspec.UnsetType = msgspec.UNSET


class KeysOut(msgspec.Struct, frozen=True):
    """All keys, by name. `required`: whether the cluster serves only callers with a key."""

    keys: list[KeyOut]
    required: bool


class TokenOut(msgspec.Struct, frozen=True):
    """A customer token.

    It reads the totals of one account, and is valid only as long as the key that issued it.
    """

    token: str


def key_out(key: Key) -> KeyOut:
    """Return the document of a key."""
    return KeyOut(
        name=key.name,
        allow=key.allow,
        accounts=key.accounts,
        metrics=key.metric_codes,
        created_at=rfc3339(to_ns(key.created_at)),
        expires_at=values.shown_instant(key.expires_at),
        secret=key.secret or msgspec.UNSET,
    )
