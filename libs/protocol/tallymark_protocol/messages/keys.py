"""Messages to a gateway that manage keys and customer tokens."""

from __future__ import annotations

from tallymark_protocol.errors import NotAllowedError
from tallymark_protocol.messages.base import Blob, LongList, Message, ShortList, Text
from tallymark_protocol.messages.calls import Call, CallOrder, Change, KeyPrefix, Metrics, Rule
from tallymark_protocol.permissions import OTHER_ACCOUNTS, Permissions, Right, check_right


class KeyCreate(Call, frozen=True, tag="key_create"):
    """Create a key. The caller generates the secret, and sends only its digest."""

    name: Text
    digest: Blob  # as `keys.digest_of` makes it
    rights: ShortList[Text]
    accounts: LongList[Text] = []  # the accounts that the key is restricted to, by name or number; empty: all
    metrics: LongList[Text] = []  # the metrics that the key is restricted to; empty: all
    expires_ns: int = 0  # 0: never

    rule = Rule(Right.ADMIN)

    def _change(self) -> Change:
        return Change(KeyPrefix.KEYS, self.name, identity=[self.name, self.digest])


class KeyList(Call, frozen=True, tag="key_list"):
    """Return all keys."""

    rule = Rule(Right.ADMIN)


class KeyRevoke(Call, frozen=True, tag="key_revoke"):
    """Revoke a key."""

    name: Text
    as_of: int = 0

    rule = Rule(Right.ADMIN)

    def _change(self) -> Change:
        return Change(KeyPrefix.KEYS, self.name)


class KeyRequire(Call, frozen=True, tag="key_require"):
    """Serve only callers with a key, or everybody."""

    required: bool
    as_of: int = 0

    rule = Rule(Right.ADMIN)

    def _change(self) -> Change:
        return Change(KeyPrefix.ACCESS, "required" if self.required else "not required")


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
    lacks_backup: bool = False  # the change is in force, but the continuous backup didn't get it in time


class KeyToken(Call, frozen=True, tag="key_token"):
    """Return a token by which a customer reads the totals of one account.

    It ends with the key that makes this call.
    """

    account_id: int
    seconds: int
    issuer: Blob = b""  # from a node: the digest of the key on whose behalf it calls
    account: Text = ""  # the account's name
    sets_caps: bool = False  # whether the customer may set caps on the account

    rule = Rule(Right.READ, metrics=Metrics.UNCHECKED)

    def _check_further(self, permissions: Permissions) -> None:
        if self.sets_caps:
            check_right(permissions, Right.CREDIT)

    def _check_accounts(self, permissions: Permissions) -> None:
        name = (permissions.accounts or {}).get(self.account_id)
        if name is None or self.account not in {"", str(self.account_id), name}:
            raise NotAllowedError(OTHER_ACCOUNTS)


class KeyRenewTokens(Call, frozen=True, tag="key_renew_tokens"):
    """Sign customer tokens with a new secret from now on."""

    ends_earlier: bool = False  # whether the tokens end that earlier secrets have signed
    order: CallOrder = CallOrder()

    rule = Rule(Right.ADMIN)

    def _change(self) -> Change:
        return Change(KeyPrefix.ACCESS, order=self.order)


class TokenResult(Message, frozen=True):
    """A customer token."""

    token: str
    expires_ns: int
