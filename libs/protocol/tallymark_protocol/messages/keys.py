"""Messages to a gateway that manage keys and customer tokens."""

from __future__ import annotations

from tallymark_protocol.messages.base import Message
from tallymark_protocol.messages.single_changes import CallOrder


class KeyCreate(Message, frozen=True, tag="key_create"):
    """Create a key. The caller makes it, and sends its digest only."""

    name: str
    digest: bytes  # as `keys.digest_of` makes it
    rights: list[str]
    accounts: list[str] = []  # the only accounts, by name or number; empty: all
    metrics: list[str] = []  # the only metrics; empty: all
    expires_ns: int = 0  # 0: never


class KeyList(Message, frozen=True, tag="key_list"):
    """Return all keys."""


class KeyRevoke(Message, frozen=True, tag="key_revoke"):
    """Revoke a key."""

    name: str
    as_of: int = 0


class KeyRequire(Message, frozen=True, tag="key_require"):
    """Serve only callers with a key, or everybody."""

    required: bool
    as_of: int = 0


class KeyInfo(Message, frozen=True):
    """A key, without the key."""

    name: str
    rights: list[str]
    accounts: list[str]
    metrics: list[str]
    created_ns: int
    expires_ns: int


class KeysResult(Message, frozen=True):
    """The answer to the four calls above: the keys concerned, and whether the cluster requires a key."""

    keys: list[KeyInfo]
    required: bool = False
    revision: int = 0  # of the coordinator, in the answer to a list


class KeyToken(Message, frozen=True, tag="key_token"):
    """Return a token by which a customer reads the totals of one account.

    It ends with the key that makes this call.
    """

    account_id: int
    seconds: int
    issuer: bytes = b""  # from a node: the digest of the key on whose behalf it calls
    account: str = ""  # the account's name
    sets_caps: bool = False  # whether the customer may set caps on the account


class KeyRenewTokens(Message, frozen=True, tag="key_renew_tokens"):
    """Sign customer tokens with a new secret from now on."""

    ends_earlier: bool = False  # whether the tokens end that earlier secrets have signed
    order: CallOrder = CallOrder()


class TokenResult(Message, frozen=True):
    """A customer token."""

    token: str
    expires_ns: int
