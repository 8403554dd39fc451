"""Keys: who may make which calls. `client.keys`."""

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
    """A key. Only `create` gives out its `secret`, which is what callers show."""

    name: str
    allow: list[str]  # "ingest", "read", "manage", "credit", "admin"
    accounts: list[str]  # the only accounts; empty: all
    metric_codes: list[str]  # the only metrics; empty: all
    created_at: dt.datetime
    expires_at: dt.datetime | None  # None: never
    secret: str = ""

    def __repr__(self) -> str:
        """Leave the secret out, because printed objects end up in logs."""
        return f"Key(name={self.name!r}, allow={self.allow})"


class Keys(list[Key]):
    """All keys. `required`: whether the cluster serves only callers with a key."""

    required: bool


class AsyncKeys:
    """The keys of a cluster: `client.keys`. All calls but `token` need a key with the right `admin`, once keys are required.

    Every call takes `timeout`, in seconds, and raises `UnavailableError` if the service couldn't answer within it.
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
        """Create a key. Its `secret` is what callers show; nobody can read it again.

        Args:
            name: for people, and to revoke it.
            allow: "ingest", "read", "manage" (metrics, webhooks, names), "credit", "admin" (keys, the cluster).
            accounts: the only accounts that the key covers; None: all.
            metric_codes: the only metrics that the key covers; None: all.
            expires_in: seconds, or a `timedelta`; None: it never expires.
            timeout: seconds, retries included.

        Raises:
            AlreadyExistsError: another key has this name.
            InvalidRequestError: a right isn't known, or the call binds the key to too many accounts or metrics.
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
        found: KeysResult = await self._call(message, KeysResult, timeout)
        return msgspec.structs.replace(_key(found.keys[0]), secret=secret)

    async def list(self, *, timeout: float | None = None) -> Keys:
        """Return all keys, by name."""
        return _keys(await self._call(KeyList(), KeysResult, timeout))

    async def revoke(self, name: str, *, timeout: float | None = None) -> Key:
        """Revoke a key: within a second nothing can be done with it, also on connections that are open.

        Raises:
            NotFoundError: no key has this name.
            InvalidRequestError: it is the last one that may create keys, while the cluster requires them.
        """

        async def attempt(ask: Ask) -> Key:
            known: KeysResult = await ask(KeyList(), KeysResult)
            key = next((info for info in known.keys if info.name == name), None)
            if key is None:
                raise NotFoundError(f"no key has the name {name!r:.80}")
            await delete(ask, KeyRevoke(name, known.revision), KeysResult)
            return _key(key)

        return await change(self._client, attempt, timeout)

    async def require(self, required: bool = True, *, timeout: float | None = None) -> Keys:
        """Serve only callers with a key from now on; or, with False, everybody who can reach the cluster."""

        async def attempt(ask: Ask) -> Keys:
            known: KeysResult = await ask(KeyList(), KeysResult)
            return _keys(await ask(KeyRequire(bool(required), known.revision), KeysResult))

        return await change(self._client, attempt, timeout)

    async def token(
        self,
        account: Account,
        *,
        expires_in: Seconds = 3_600,
        timeout: float | None = None,
        _issuer: bytes = b"",
    ) -> str:
        """Return a token by which a customer reads the totals of one account, and nothing else.

        The token is a `key` for clients and for HTTP. It ends with the key of this client.
        """
        number = await self._client.account_number(account, timeout=timeout)
        message = KeyToken(number, int(_seconds(expires_in)), _issuer, str(account))
        found: TokenResult = await self._call(message, TokenResult, timeout)
        return found.token

    async def renew_tokens(self, *, ends_earlier: bool = False, timeout: float | None = None) -> None:
        """Sign customer tokens with a new secret from now on. Earlier tokens hold as long as they say, unless `ends_earlier` is set."""
        await self._call(KeyRenewTokens(bool(ends_earlier)), KeysResult, timeout)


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
