"""The JSON documents for keys and customer tokens."""

from __future__ import annotations

from typing import Annotated

import msgspec

from tallymark_documents.fields.kinds import Timestamp, read_from


class KeyOut(msgspec.Struct, frozen=True, kw_only=True):
    """A key. Its `secret` is returned only on creation; callers send it as `Authorization: Bearer …`."""

    name: str
    allow: list[str]
    accounts: list[str]
    metrics: Annotated[list[str], read_from("metric_codes")]
    created_at: Timestamp
    expires_at: Timestamp | None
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
