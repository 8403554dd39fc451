"""`client.keys`: creating and revoking keys, requiring authentication, and issuing customer tokens."""

from __future__ import annotations

import datetime as dt
import secrets as randomness
from collections.abc import Iterable

import msgspec

from tallymark.cluster.conditional_updates import Ask, change, delete
from tallymark.connections.account_numbers import Account
from tallymark.connections.calls import AsyncCalls
from tallymark.reading.alerts import metrics_of
from tallymark_protocol.errors import InvalidRequestError, NotFoundError
from tallymark_protocol.messages import (
    KeyCreate,
    KeyInfo,
    KeyList,
    KeyRenewTokens,
    KeyRequire,
    KeyRevoke,
    KeysResult,
    KeyToken,
    TokenResult,
)
from tallymark_protocol.periods.boundaries import from_ns
from tallymark_protocol.values.keys import SECRET_BYTES, digest_of, key_of

Seconds = float | dt.timedelta


class Key(msgspec.Struct, frozen=True, kw_only=True):
    """A key and its rights."""

    name: str
    allow: list[str]  # the rights, such as "ingest" and "read"
    accounts: list[str]  # the accounts that the key is restricted to; empty for all
    metric_codes: list[str]  # the metrics that the key is restricted to; empty for all
    created_at: dt.datetime
    expires_at: dt.datetime | None  # None if the key never expires
    secret: str = ""  # the value to pass as a client's `key`; "" except in the result of `create`
    # True if `revoke` took effect, but the server's continuous backup didn't get the change in time.
    lacks_backup: bool = False

    def __repr__(self) -> str:
        """Leave the secret out, because printed objects end up in logs."""
        return f"Key(name={self.name!r}, allow={self.allow})"


class Keys(list[Key]):
    """A list of keys. `required` is True if the cluster serves only callers with a key."""

    required: bool


class Renewed(msgspec.Struct, frozen=True, kw_only=True):
    """The result of `renew_tokens`."""

    # True if `renew_tokens` took effect, but the server's continuous backup didn't get the change in time.
    lacks_backup: bool = False


class AsyncKeys:
    """Keys and customer tokens: `client.keys`.

    Once keys are required, every call except `token` needs the `admin` right. Every call takes `timeout`, in
    seconds, and raises `UnavailableError` if the service doesn't respond in time.
    """

    def __init__(self, client: AsyncCalls) -> None:
        self._client = client
        self._call = client._call

    async def create(
        self,
        name: str,
        allow: Iterable[str] | str,
        *,
        accounts: Iterable[Account] | Account | None = None,
        metric_codes: Iterable[str] | str | None = None,
        expires_in: Seconds | None = None,
        timeout: float | None = None,
        _seed: bytes = b"",
    ) -> Key:
        """Create a key, and return it with its `secret`. Store the secret: it can't be read again.

        Args:
            name: identifies the key in lists and in `revoke`.
            allow: the rights, such as "ingest", "read", "manage" (metrics, webhooks, account names),
                "credit" and "admin" (keys, the cluster).
            accounts: restrict the key to these accounts; None allows all.
            metric_codes: restrict the key to these metrics; None allows all.
            expires_in: the key's lifetime, in seconds or as a `timedelta`; None never expires.
            timeout: in seconds, including retries.

        Raises:
            AlreadyExistsError: another key has this name.
            NotFoundError: the key was revoked before this call got its answer.
            InvalidRequestError: a right is unknown, or there are too many accounts or metrics.
        """
        secret = key_of(_seed or randomness.token_bytes(SECRET_BYTES))
        bound = [] if accounts is None else [accounts] if isinstance(accounts, int | str) else [*accounts]
        expires_ns = 0 if expires_in is None else self._client._server_ns() + int(_seconds(expires_in) * 1e9)
        message = KeyCreate(
            name,
            digest_of(secret),
            [allow] if isinstance(allow, str) else [*allow],
            [str(account) for account in bound],
            metrics_of(metric_codes),
            expires_ns,
        )
        found = await self._call(message, KeysResult, timeout)
        return msgspec.structs.replace(_key(found.keys[0]), secret=secret)

    async def list(self, *, timeout: float | None = None) -> Keys:
        """Return all keys, sorted by name, without their secrets."""
        return _keys(await self._call(KeyList(), KeysResult, timeout))

    async def revoke(self, name: str, *, timeout: float | None = None) -> Key:
        """Revoke a key and return it. The key stops working within a second, even on open connections.

        Raises:
            NotFoundError: no key has this name.
            InvalidRequestError: keys are required, and this is the last key that may create keys.
        """

        async def attempt(ask: Ask) -> Key:
            known: KeysResult = await ask(KeyList(), KeysResult)
            key = next((info for info in known.keys if info.name == name), None)
            if key is None:
                raise NotFoundError(f"no key has the name {name!r:.80}")
            lacks_backup = await delete(ask, KeyRevoke(name, known.revision), KeysResult)
            return msgspec.structs.replace(_key(key), lacks_backup=lacks_backup)

        return await change(self._client, attempt, timeout)

    async def require(self, required: bool = True, *, timeout: float | None = None) -> Keys:
        """Require a key for every call, and return all keys.

        With False, the cluster serves anyone who can reach it.
        """

        async def attempt(ask: Ask) -> Keys:
            known: KeysResult = await ask(KeyList(), KeysResult)
            return _keys(await ask(KeyRequire(bool(required), known.revision), KeysResult))

        return await change(self._client, attempt, timeout)

    async def token(
        self,
        account: Account,
        *,
        expires_in: Seconds = 3_600,
        sets_caps: bool = False,
        timeout: float | None = None,
        _issuer: bytes = b"",
    ) -> str:
        """Return a customer token, which can read one account's totals.

        Use the token like a key, in a client or over HTTP. It is valid for `expires_in` (seconds or a
        `timedelta`), but no longer than this client's key. With `sets_caps`, the token can also set the
        customer's own caps; this client's key then needs the `credit` right.
        """
        number = await self._client.account_number(account, timeout=timeout)
        message = KeyToken(number, int(_seconds(expires_in)), _issuer, str(account), bool(sets_caps))
        found = await self._call(message, TokenResult, timeout)
        return found.token

    async def renew_tokens(self, *, ends_earlier: bool = False, timeout: float | None = None) -> Renewed:
        """Rotate the secret that signs customer tokens.

        Existing tokens stay valid until they expire, unless `ends_earlier` is True, which invalidates them.
        """
        found = await self._call(
            KeyRenewTokens(bool(ends_earlier), self._client._next_order()), KeysResult, timeout
        )
        return Renewed(lacks_backup=found.lacks_backup)


def _seconds(given: Seconds) -> float:
    seconds = given.total_seconds() if isinstance(given, dt.timedelta) else given
    if not 0 < seconds < 1e10:
        raise InvalidRequestError(f"expires_in must be a number of seconds above 0, not {given!r:.40}")
    return seconds


def _key(info: KeyInfo) -> Key:
    return Key(
        name=info.name,
        allow=info.rights,
        accounts=info.accounts,
        metric_codes=info.metrics,
        created_at=from_ns(info.created_ns),
        expires_at=from_ns(info.expires_ns) if info.expires_ns else None,
    )


def _keys(result: KeysResult) -> Keys:
    keys = Keys(_key(info) for info in result.keys)
    keys.required = result.required
    return keys
