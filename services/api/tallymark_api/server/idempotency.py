"""Stores responses, so that a retry with the same `Idempotency-Key` gets the same response.

Only requests that aren't idempotent by their content need this.

The coordinator keeps the responses for a day, in a fixed number of slots. Each response is encrypted with
what only the caller knows: the idempotency key, the credential and the request's content. A secret in a
response is therefore hidden from other callers, and from anyone who reads the coordinator's disk.

Before a request is executed, a seed is stored in its slot: random bytes from which the request derives its
ids and secrets. If the request is interrupted, a retry gets the same seed and finds what the first attempt
created.

A full slot drops the oldest response of the caller that has the most bytes in it, so one caller can't push
out those of others.
"""

from __future__ import annotations

import asyncio
import hashlib
import logging
import zlib
from collections import Counter
from collections.abc import Awaitable, Callable
from typing import Final

import msgspec
from cryptography.exceptions import InvalidTag
from cryptography.hazmat.primitives.ciphers.aead import AESSIV

from tallymark_api import limits
from tallymark_api.requests.route import Answer
from tallymark_documents.problems import ProblemError, problem_of
from tallymark_protocol.errors import RemoteProtocolError, TallymarkError, UnavailableError
from tallymark_runtime.admission.callers import CallerId
from tallymark_runtime.cluster.records import decode_value
from tallymark_runtime.coordinator import Coordinator, KeyValue, Put, as_read
from tallymark_runtime.system.clock import Clock
from tallymark_runtime.system.randomness import secret_bytes

_log = logging.getLogger(__name__)

ANSWERS: Final = b"answers/"
_SEED_BYTES: Final = 32
_DIGEST_BYTES: Final = 16
_ATTEMPTS_MAX: Final = 8  # at changing a slot that others change at the same time
_OPEN: Final = frozenset({408, 429, 500, 503})  # after these, something may have been done

Execute = Callable[[bytes, bool], Awaitable[Answer]]


class _StoredResponse(msgspec.Struct, frozen=True, array_like=True):
    """A request's entry in a slot, as it appears without decryption."""

    digest: bytes
    begun_ns: int
    sealed: bytes  # a `_Kept`
    caller: bytes = b""  # a digest of the caller's id


class _Slot(msgspec.Struct, frozen=True, array_like=True):
    """Some of the requests, the newest first."""

    entries: list[_StoredResponse]


class _Kept(msgspec.Struct, frozen=True, array_like=True):
    """What is known of a request."""

    seed: bytes
    status: int = 0  # 0: it is being executed, or was cut off
    document: bytes | None = None  # compressed
    media: str = ""
    is_long: bool = False  # whether the document was too long to be kept


class _Request:
    """A request, as its slot knows it."""

    def __init__(self, identity: bytes, caller: CallerId) -> None:
        self.caller = hashlib.blake2b(
            msgspec.msgpack.encode(caller), digest_size=8, person=b"caller"
        ).digest()
        self.digest = hashlib.blake2b(identity, digest_size=_DIGEST_BYTES, person=b"digest").digest()
        slot = int.from_bytes(self.digest[:4], "little") % limits.KEPT_SLOTS
        self.slot = ANSWERS + b"%04d" % slot
        self._cipher = AESSIV(hashlib.blake2b(identity, digest_size=64, person=b"seal").digest())

    def sealed(self, kept: _Kept) -> bytes:
        """Return what is known of the request, encrypted."""
        return self._cipher.encrypt(msgspec.msgpack.encode(kept), [self.digest])

    def found(self, slot: _Slot, now_ns: int) -> _Kept | None:
        """Return what a slot knows of the request."""
        for entry in slot.entries:
            if entry.digest == self.digest and now_ns - entry.begun_ns < limits.KEPT_SECONDS * 10**9:
                try:
                    return msgspec.msgpack.decode(
                        self._cipher.decrypt(entry.sealed, [self.digest]), type=_Kept
                    )
                except InvalidTag, msgspec.DecodeError:
                    return None
        return None


class KeptAnswers:
    """Executes requests that may be retries."""

    def __init__(self, coordinator: Coordinator, clock: Clock) -> None:
        self._coordinator = coordinator
        self._clock = clock
        self._under_way: dict[bytes, asyncio.Event] = {}

    async def answer(self, identity: bytes, execute: Execute, caller: CallerId) -> Answer:
        """Execute a request, unless it was executed before; return its answer.

        Args:
            identity: what makes a request the same one: who sends it, its key, and its content.
            execute: takes the request's seed, and whether an earlier attempt may have done something.
            caller: for whom the stored response counts.

        Raises:
            UnavailableError: the coordinator can't be reached, and nothing was done.
            (Otherwise what `execute` raises.)
        """
        request = _Request(identity, caller)
        while (other := self._under_way.get(request.digest)) is not None:
            await other.wait()
        done = self._under_way[request.digest] = asyncio.Event()
        try:
            return await self._answer(request, execute)
        finally:
            del self._under_way[request.digest]
            done.set()

    async def _answer(self, request: _Request, execute: Execute) -> Answer:
        known = await self._change(request, lambda found: found or _Kept(secret_bytes(_SEED_BYTES)))
        assert known is not None, "the slot has the request from then on"
        kept, was_begun = known
        if kept.status and not kept.is_long:
            document = None if kept.document is None else zlib.decompress(kept.document)
            return Answer(kept.status, document, kept.media)
        try:
            answer = await execute(kept.seed, was_begun)
        except (ProblemError, TallymarkError) as error:
            found = problem_of(error)
            if not was_begun and found.status not in _OPEN:
                await self._try_to_change(request, None)  # nothing was done, so a repeat is the first request
            raise
        if kept.status:
            return answer._replace(status=kept.status)
        assert answer.document is None or isinstance(answer.document, bytes), "the service has encoded it"
        document = None if answer.document is None else zlib.compress(answer.document)
        is_long = document is not None and len(document) > limits.KEPT_BYTES_MAX
        finished = _Kept(kept.seed, answer.status, None if is_long else document, answer.media, is_long)
        await self._try_to_change(request, finished)
        return answer

    async def _try_to_change(self, request: _Request, kept: _Kept | None) -> None:
        """Change what is known of a request that was executed.

        Where that fails, a repeat is executed as after a cut.
        """
        try:
            await self._change(request, lambda _: kept)
        except TallymarkError as error:
            _log.warning("a response could not be stored for retries: %s", error.message)

    async def _change(
        self, request: _Request, change: Callable[[_Kept | None], _Kept | None]
    ) -> tuple[_Kept, bool] | None:
        """Store what is known of a request; return it, and whether something was known before."""
        for _ in range(_ATTEMPTS_MAX):
            item = await self._coordinator.get(request.slot)
            slot, now_ns = _slot_of(item), self._clock.now_ns()
            before = request.found(slot, now_ns)
            after = change(before)
            if after == before:
                return None if after is None else (after, True)
            others = [entry for entry in slot.entries if entry.digest != request.digest]
            own = (
                []
                if after is None
                else [_StoredResponse(request.digest, now_ns, request.sealed(after), request.caller)]
            )
            value = msgspec.msgpack.encode(_Slot(_fitting(own + others, now_ns)))
            condition = as_read(request.slot, item)
            if (await self._coordinator.txn([condition], [Put(request.slot, value)])).succeeded:
                return None if after is None else (after, before is not None)
        raise UnavailableError("too many requests with an Idempotency-Key are in progress")


def _slot_of(item: KeyValue | None) -> _Slot:
    if item is None:
        return _Slot([])
    try:
        return decode_value(_Slot, item)
    except RemoteProtocolError as error:
        _log.error("stored responses are ignored: %s", error.message)
        return _Slot([])


def _fitting(entries: list[_StoredResponse], now_ns: int) -> list[_StoredResponse]:
    """Return the entries that fit a slot, the newest first. The first entry always stays."""
    found = entries[:1] + [one for one in entries[1:] if now_ns - one.begun_ns <= limits.KEPT_SECONDS * 10**9]
    sizes: Counter[bytes] = Counter()
    for entry in found:
        sizes[entry.caller] += len(entry.sealed)
    while len(found) > 1 and sizes.total() > limits.KEPT_SLOT_BYTES:
        dropped = max(reversed(found[1:]), key=lambda entry: sizes[entry.caller])
        found.remove(dropped)
        sizes[dropped.caller] -= len(dropped.sealed)
    return found
