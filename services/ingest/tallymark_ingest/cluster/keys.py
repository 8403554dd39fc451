"""Creates, lists and revokes keys, sets whether the cluster requires keys, and issues customer tokens.

Changes are transactions on the coordinator records that `tallymark_runtime.auth.access` defines.

The caller generates a key itself and sends only its digest, so the key is never transmitted and a retry
creates no second key.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from typing import Final

import msgspec

from tallymark_protocol import limits
from tallymark_protocol.definitions.metrics import check_metric_code
from tallymark_protocol.errors import (
    AlreadyExistsError,
    ErrorCode,
    InvalidRequestError,
    NotAllowedError,
    NotFoundError,
    UnavailableError,
)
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
from tallymark_protocol.permissions import Right
from tallymark_protocol.values.account_names import account_of
from tallymark_protocol.values.keys import SECRET_BYTES, TokenClaims, sign
from tallymark_runtime.auth.access import ANYBODY, KEYS, REQUIRED, SECRETS, KeyRecord, Required, TokenSecrets
from tallymark_runtime.cluster.late_changes import check_same, check_unchanged
from tallymark_runtime.cluster.records import NODES, Node, decode_value
from tallymark_runtime.coordinator import (
    Compare,
    Coordinator,
    Delete,
    KeyValue,
    Put,
    absent,
    as_read,
    unchanged,
)
from tallymark_runtime.server.handlers import Origin, handles
from tallymark_runtime.system.clock import Clock
from tallymark_runtime.system.randomness import secret_bytes

_TOKEN_SECRETS_MAX: Final = 4  # that verify customer tokens
_ATTEMPTS_MAX: Final = 8  # attempts at a change with which other changes interfere
NumbersOf = Callable[[list[str]], Awaitable[list[int]]]  # registers names, and returns their numbers


class KeyAdmin:
    """Answers the Key calls.

    Args:
        coordinator: keeps the keys.
        clock: the time.
        numbers_of: returns the numbers of accounts.
        check_accounts: raises an error for accounts that no key may be bound to; None: no check.
        cluster_mark: returns the marks of this node; see `Node.mark`.
        has_admin_key: returns whether a key with all rights remains.
        is_always_required: whether the server refuses to make keys optional.
    """

    def __init__(
        self,
        coordinator: Coordinator,
        clock: Clock,
        numbers_of: NumbersOf,
        *,
        check_accounts: Callable[[list[int]], Awaitable[None]] | None = None,
        cluster_mark: Callable[[], str] = str,
        has_admin_key: Callable[[], bool] = bool,
        is_always_required: bool = False,
    ) -> None:
        self._coordinator = coordinator
        self._clock = clock
        self._numbers_of = numbers_of
        self._check_accounts = check_accounts
        self._cluster_mark = cluster_mark
        self._has_admin_key = has_admin_key
        self._is_always_required = is_always_required

    @handles
    async def _create(self, call: KeyCreate, origin: Origin) -> KeysResult:
        caller = origin.permissions  # a caller that is bound to accounts or metrics can't create keys
        if (
            not call.name
            or len(call.name.encode()) > limits.KEY_NAME_BYTES_MAX
            or not call.name.isprintable()
        ):
            raise InvalidRequestError(
                f"a key's name has 1 to {limits.KEY_NAME_BYTES_MAX} printable characters"
            )
        unknown = sorted(set(call.rights) - {right.value for right in Right})
        if unknown or not call.rights:
            known = ", ".join(right.value for right in Right)
            raise InvalidRequestError(
                f"a key needs rights among {known}" + (f", not {unknown[0]!r:.40}" if unknown else "")
            )
        if caller.accounts is not None or caller.metrics is not None:
            raise NotAllowedError("a key that is bound to accounts or metrics can't create keys")
        if len(call.digest) != SECRET_BYTES:
            raise InvalidRequestError("the key's digest has the wrong length")
        if len(call.accounts) > limits.KEY_BOUND_MAX or len(call.metrics) > limits.KEY_BOUND_MAX:
            raise InvalidRequestError(
                f"a key is bound to at most {limits.KEY_BOUND_MAX} accounts and as many metrics"
            )
        for code in call.metrics:
            check_metric_code(code)
        now_ns = self._clock.now_ns()
        if call.expires_ns and call.expires_ns <= now_ns:
            raise InvalidRequestError("the key would have expired already")
        accounts = [account_of(text) for text in call.accounts]
        numbers = await self._numbers_of([account for account in accounts if isinstance(account, str)])
        names = iter(numbers)
        record = KeyRecord(
            name=call.name,
            digest=call.digest,
            rights=[right.value for right in Right if right.value in call.rights],
            accounts={
                account if isinstance(account, int) else next(names): str(account) for account in accounts
            },
            metrics=call.metrics,
            created_ns=now_ns,
            expires_ns=call.expires_ns,
        )
        if self._check_accounts is not None:
            await self._check_accounts(list(record.accounts))
        key = KEYS + call.name.encode()
        # A retry writes nothing, even after a revocation: `AuditedCoordinator` finds the earlier entry.
        await self._coordinator.txn([absent(key)], [Put(key, msgspec.msgpack.encode(record))])
        item = await self._coordinator.get(key)
        if item is None:
            raise NotFoundError(f"the key {call.name!r} was created, and has been revoked: create a new key")
        record = decode_value(KeyRecord, item)
        if record.digest != call.digest:
            raise AlreadyExistsError(
                f"there is a key named {call.name!r}: choose another name, or revoke that key first",
                code=ErrorCode.KEY_EXISTS,
            )
        return KeysResult([_info(record)])

    @handles
    async def _list(self, _: KeyList) -> KeysResult:
        listed = await self._coordinator.range(KEYS)
        switch = await self._coordinator.get(REQUIRED)
        is_required = switch is not None and decode_value(Required, switch).required
        keys = [_info(decode_value(KeyRecord, item)) for item in listed.items]
        return KeysResult(keys, is_required, listed.revision)

    @handles
    async def _revoke(self, call: KeyRevoke) -> KeysResult:
        key = KEYS + call.name.encode()
        for _ in range(_ATTEMPTS_MAX):
            found = await self._coordinator.get(key)
            if found is None:
                raise NotFoundError(f"no key has the name {call.name!r:.80}")
            await check_same(self._coordinator, found, call.as_of, f"the key {call.name!r:.80}")
            conditions = [unchanged(found), *await self._others_administer(found)]
            if (await self._coordinator.txn(conditions, [Delete(key)])).succeeded:
                return KeysResult([_info(decode_value(KeyRecord, found))])
        raise UnavailableError(f"other calls keep changing the key {call.name!r:.80}")

    async def _others_administer(self, revoked: KeyValue) -> list[Compare]:
        """Return the conditions under which somebody can still create keys once one is revoked.

        Raises:
            InvalidRequestError: nobody could.
        """
        if self._has_admin_key() or not self._administers(revoked):
            return []
        switch = await self._coordinator.get(REQUIRED)
        if switch is None:
            return [absent(REQUIRED)]
        if not decode_value(Required, switch).required:
            return [unchanged(switch)]
        for item in (await self._coordinator.range(KEYS)).items:
            if item.key != revoked.key and self._administers(item):
                return [unchanged(item)]
        raise InvalidRequestError(
            "this is the last key that may create keys: create another one with the right `admin` for all "
            "accounts and metrics first, or "
            "give the servers the setting admin_key_file"
        )

    @handles
    async def _require(self, call: KeyRequire) -> KeysResult:
        if self._is_always_required and not call.required:
            raise InvalidRequestError("`tallymark serve` always requires keys")
        listed = await self._list(KeyList())
        conditions: list[Compare] = []
        if call.required:
            if not self._has_admin_key():
                keys = (await self._coordinator.range(KEYS)).items
                conditions = [unchanged(item) for item in keys if self._administers(item)][:1]
                if not conditions:
                    raise InvalidRequestError(
                        "create a key with the right `admin` for all accounts and metrics first: without it, "
                        "the key requirement could not be turned off again"
                    )
            nodes = [decode_value(Node, item) for item in (await self._coordinator.range(NODES)).items]
            known = {*self._cluster_mark().split(",")} - {""}
            strangers = sorted({node.node_id for node in nodes if known.isdisjoint(node.mark.split(","))})
            if strangers:
                raise InvalidRequestError(
                    "give all nodes the same cluster secret or certificate first, and restart the nodes that "
                    "started with a different one: "
                    f"{', '.join(strangers)[:300]}"
                )
        for _ in range(_ATTEMPTS_MAX):
            switch = await self._coordinator.get(REQUIRED)
            check_unchanged(switch, call.as_of, "whether the cluster requires keys")
            put = Put(REQUIRED, msgspec.msgpack.encode(Required(call.required)))
            condition = as_read(REQUIRED, switch)
            if (await self._coordinator.txn([condition, *conditions], [put])).succeeded:
                return KeysResult(listed.keys, call.required)
        raise UnavailableError("other calls keep changing whether the cluster requires keys")

    def _administers(self, item: KeyValue) -> bool:
        """Return whether a key may change keys now."""
        return decode_value(KeyRecord, item).administers(self._clock.now_ns())

    @handles
    async def _renew(self, call: KeyRenewTokens) -> KeysResult:
        """Sign customer tokens with a new secret from now on."""
        for _ in range(_ATTEMPTS_MAX):
            item = await self._coordinator.get(SECRETS)
            earlier = [] if item is None or call.ends_earlier else decode_value(TokenSecrets, item).secrets
            secrets = [secret_bytes(SECRET_BYTES), *earlier[: _TOKEN_SECRETS_MAX - 1]]
            put = Put(SECRETS, msgspec.msgpack.encode(TokenSecrets(secrets)))
            condition = as_read(SECRETS, item)
            if (await self._coordinator.txn([condition], [put])).succeeded:
                return KeysResult([])
        raise UnavailableError("other calls keep changing the secret that signs customer tokens")

    @handles
    async def _token(self, call: KeyToken, origin: Origin) -> TokenResult:
        caller = origin.connection.caller or ANYBODY
        issuer = call.issuer if caller.is_node else caller.digest
        if not issuer:
            raise InvalidRequestError(
                "a customer token is tied to the key that issues it: pass a key with the right `read` as "
                "`key`, or set TALLYMARK_KEY"
            )
        if not 1 <= call.seconds <= limits.TOKEN_SECONDS_MAX:
            raise InvalidRequestError(
                f"a customer token is valid for 1 to {limits.TOKEN_SECONDS_MAX} seconds"
            )
        made = msgspec.msgpack.encode(TokenSecrets([secret_bytes(SECRET_BYTES)]))
        await self._coordinator.txn([absent(SECRETS)], [Put(SECRETS, made)])
        item = await self._coordinator.get(SECRETS)
        if item is None:
            raise UnavailableError("the secret that signs customer tokens is being replaced")
        secret = decode_value(TokenSecrets, item).secrets[0]
        expires_ns = self._clock.now_ns() + call.seconds * 10**9
        return TokenResult(
            sign(TokenClaims(call.account_id, expires_ns, issuer, call.account, call.sets_caps), secret),
            expires_ns,
        )


def _info(record: KeyRecord) -> KeyInfo:
    return KeyInfo(
        record.name,
        record.rights,
        list(record.accounts.values()),
        record.metrics,
        record.created_ns,
        record.expires_ns,
    )
