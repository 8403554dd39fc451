"""Handles the Webhook calls. Any instance can handle them, because all the state is in the coordinator.

A webhook's id is derived from its URL, secret and filter, so a creation that is retried after a lost response
finds the webhook that the first call created. Creation and deletion update the `Total` record together with
the webhook, on the condition that no other call changed that record, so limits are never exceeded. A deletion
or a resume also deletes the owner key, which revokes the owner's right to write.
"""

from __future__ import annotations

import asyncio
import base64
import binascii
import hashlib
from collections.abc import Callable
from typing import Final

import msgspec

from tallymark_alerts.webhooks.addresses import check_url
from tallymark_alerts.webhooks.coordinator_records import (
    OWNERS,
    PROGRESS,
    TOTAL,
    WEBHOOKS,
    WEBHOOKS_BYTES_MAX,
    Letter,
    Owner,
    Place,
    Progress,
    Total,
    Webhook,
    letter_key,
    letters_max,
    letters_prefix,
    owner_key,
    place_of,
    progress_key,
    request_key,
    requests_prefix,
    webhook_key,
)
from tallymark_alerts.webhooks.ports import AlertReader
from tallymark_protocol import limits
from tallymark_protocol.definitions.metrics import check_metric_code
from tallymark_protocol.errors import (
    ErrorCode,
    InvalidRequestError,
    NotFoundError,
    RemoteProtocolError,
    UnavailableError,
)
from tallymark_protocol.messages import (
    DeadLetter,
    DeadLettersResult,
    WebhookCreate,
    WebhookDeadLetters,
    WebhookDelete,
    WebhookInfo,
    WebhookList,
    WebhookRedeliver,
    WebhookResume,
    WebhooksResult,
)
from tallymark_protocol.values.account_names import encode_name
from tallymark_runtime.cluster.late_changes import check_same
from tallymark_runtime.cluster.records import decode_value
from tallymark_runtime.cluster.separate_copy import PAUSED, first_pause
from tallymark_runtime.coordinator import Coordinator, Delete, Get, KeyValue, Put, absent, as_read, unchanged
from tallymark_runtime.server.handlers import handles
from tallymark_runtime.system.clock import Clock

SECRET_PREFIX: Final = "whsec_"  # noqa: S105 - the prefix of every secret
_SECRET_BYTES: Final = 32
_SECRET_BYTES_MIN: Final = 24
_SECRET_BYTES_MAX: Final = 64
_ATTEMPTS_MAX: Final = 16  # attempts at a change with which other changes interfere
_REDELIVER_MAX: Final = 50  # letters that one transaction turns into requests
_READS_MAX: Final = 16  # alerts read at a time


class WebhookCalls:
    """Answers the calls.

    Args:
        coordinator: the cluster's coordinator.
        reader: reads the alerts of dead letters, and the ends at which new webhooks begin.
        clock: gives the time at which a webhook is made.
        secret_bytes: returns so many unguessable bytes.
        allow_private: whether URLs may have addresses that aren't public.
    """

    def __init__(
        self,
        coordinator: Coordinator,
        reader: AlertReader,
        clock: Clock,
        secret_bytes: Callable[[int], bytes],
        *,
        allow_private: bool,
    ) -> None:
        self._coordinator = coordinator
        self._reader = reader
        self._clock = clock
        self._secret_bytes = secret_bytes
        self._allow_private = allow_private

    # ------------------------------------------------------------ creating

    @handles
    async def create(self, call: WebhookCreate) -> WebhooksResult:
        """Create a webhook, or return the existing one that differs at most in its description.

        Raises:
            InvalidRequestError: an argument is invalid, or there are too many webhooks.
            UnavailableError: other calls keep changing webhooks, or a partition's end can't be read now.
        """
        webhook = self._checked(call)
        webhook_id = id_of(webhook)
        key = webhook_key(webhook_id)
        item = await self._coordinator.get(key)
        positions = {} if item is not None or call.from_start else await self._ends()
        paused = await first_pause(self._coordinator, is_from_file=call.is_from_file)
        progress = Progress(positions, paused=paused)
        value = msgspec.msgpack.encode(webhook)
        for _ in range(_ATTEMPTS_MAX):
            if item is not None:
                existing = decode_value(Webhook, item)
                info = await self._info(item)
                return WebhooksResult([msgspec.structs.replace(info, secret=existing.secret)])
            counted = await self._coordinator.get(TOTAL)
            total = Total(0, 0) if counted is None else decode_value(Total, counted)
            total = Total(total.count + 1, total.bytes + len(value))
            _check_total(total)
            result = await self._coordinator.txn(
                [absent(key), as_read(TOTAL, counted)],
                [
                    Put(key, value),
                    Put(progress_key(webhook_id), msgspec.msgpack.encode(progress)),
                    Put(TOTAL, msgspec.msgpack.encode(total)),
                ],
                [Get(key)],
            )
            if result.succeeded:
                info = _describe(webhook_id, webhook, progress, None, 0, total.count, secret=webhook.secret)
                return WebhooksResult([info])
            item = result.results[0][0] if result.results[0] else None
        raise _contended()

    def _checked(self, call: WebhookCreate) -> Webhook:
        check_url(call.url, allow_private=self._allow_private)
        if len(call.description.encode()) > limits.DESCRIPTION_BYTES_MAX:
            raise InvalidRequestError(
                f"a webhook's description has at most {limits.DESCRIPTION_BYTES_MAX} bytes"
            )
        accounts, codes = sorted(set(call.account_ids)), sorted(set(call.metric_codes))
        if len(accounts) > limits.SUBSCRIPTION_ACCOUNTS_MAX:
            raise InvalidRequestError(
                f"a webhook names at most {limits.SUBSCRIPTION_ACCOUNTS_MAX} accounts, not {len(accounts)}"
            )
        for account in accounts:
            if not 0 <= account <= limits.ACCOUNT_ID_MAX:
                raise InvalidRequestError(f"an account id is a whole number from 0 to 2^64-1, not {account}")
        if len(codes) > limits.SUBSCRIPTION_METRICS_MAX:
            raise InvalidRequestError(
                f"a webhook names at most {limits.SUBSCRIPTION_METRICS_MAX} metrics, not {len(codes)}"
            )
        for code in codes:
            check_metric_code(code)  # the metric need not exist yet
        secret = call.secret
        if secret:
            check_secret(secret)
        else:
            secret = SECRET_PREFIX + base64.b64encode(self._secret_bytes(_SECRET_BYTES)).decode()
        names = [encode_name(name).decode() for name in call.accounts[: limits.SUBSCRIPTION_ACCOUNTS_MAX]]
        return Webhook(call.url, secret, accounts, codes, call.description, self._clock.now_ns(), names)

    async def _ends(self) -> dict[int, int]:
        batch = await self._reader.next_batch(
            account_ids=(), metric_codes=(), since=None, limit=1, wait_s=0.0
        )
        return batch.next

    # ------------------------------------------------------------ listing

    @handles
    async def _list(self, _: WebhookList) -> WebhooksResult:
        revision = (await self._coordinator.range(TOTAL)).revision
        return WebhooksResult(await self.describe_all(), revision)

    async def describe_all(self) -> list[WebhookInfo]:
        """Return all webhooks, the oldest first. A webhook whose record can't be read is left out."""
        webhooks, progress, owners = await asyncio.gather(
            *(self._coordinator.range(prefix) for prefix in (WEBHOOKS, PROGRESS, OWNERS))
        )
        written = {item.key[len(PROGRESS) :]: item for item in progress.items}
        owned = {item.key[len(OWNERS) :]: item for item in owners.items}
        count = len(webhooks.items)
        infos: list[WebhookInfo] = []
        for item in sorted(webhooks.items, key=lambda one: one.create_revision):
            webhook = _readable(Webhook, item)
            name = item.key[len(WEBHOOKS) :]
            if webhook is not None:
                infos.append(
                    _describe(
                        name.decode("utf-8", "replace"),
                        webhook,
                        _readable(Progress, written.get(name)),
                        _readable(Owner, owned.get(name)),
                        None,
                        count,
                    )
                )
        return infos

    async def _info(self, item: KeyValue) -> WebhookInfo:
        """Return a webhook, with the present number of its dead letters."""
        webhook_id = item.key[len(WEBHOOKS) :].decode("utf-8", "replace")
        read = await self._coordinator.txn(
            [],
            [
                Get(progress_key(webhook_id)),
                Get(owner_key(webhook_id)),
                Get(letters_prefix(webhook_id), is_prefix=True),
                Get(TOTAL),
            ],
        )
        progress, owner, letters, totals = read.results
        total = _readable(Total, totals[0] if totals else None)
        return _describe(
            webhook_id,
            decode_value(Webhook, item),
            _readable(Progress, progress[0] if progress else None),
            _readable(Owner, owner[0] if owner else None),
            len(letters),
            1 if total is None else total.count,
        )

    # ------------------------------------------------------------ deleting

    @handles
    async def delete(self, call: WebhookDelete) -> WebhooksResult:
        """Delete a webhook with all its records, and return it as it was.

        Raises:
            NotFoundError: no webhook has this id, or it was created after the revision `as_of`.
            UnavailableError: other calls keep changing webhooks.
        """
        webhook_id = call.webhook_id
        for _ in range(_ATTEMPTS_MAX):
            item = await self._find(webhook_id)
            await check_same(self._coordinator, item, call.as_of, f"the webhook {webhook_id!r}")
            info = await self._info(item)
            counted = await self._coordinator.get(TOTAL)
            total = Total(1, len(item.value)) if counted is None else decode_value(Total, counted)
            total = Total(max(total.count - 1, 0), max(total.bytes - len(item.value), 0))
            result = await self._coordinator.txn(
                [unchanged(item), as_read(TOTAL, counted)],
                [
                    Delete(item.key),
                    Delete(owner_key(webhook_id)),
                    Delete(progress_key(webhook_id)),
                    Delete(letters_prefix(webhook_id), is_prefix=True),
                    Delete(requests_prefix(webhook_id), is_prefix=True),
                    Put(TOTAL, msgspec.msgpack.encode(total)),
                ],
            )
            if result.succeeded:
                return WebhooksResult([info])
        raise _contended()

    async def _find(self, webhook_id: str) -> KeyValue:
        # The id becomes part of keys, and an id with a slash would reach the prefixes of other keys.
        item = None
        if is_id(webhook_id):
            item = await self._coordinator.get(webhook_key(webhook_id))
        if item is None:
            raise NotFoundError(f"no webhook has the id {webhook_id!r}")
        return item

    # ------------------------------------------------------------ resuming

    @handles
    async def resume(self, call: WebhookResume) -> WebhooksResult:
        """End a webhook's pause, and return the webhook. A webhook that runs stays as it is.

        A separate copy skips all earlier alerts: they are the original's, or were raised by a tester who
        could rely on the pause.

        Raises:
            NotFoundError: no webhook has this id.
            InvalidRequestError: the webhook has too many dead letters.
            UnavailableError: the progress keeps changing, or a partition's end can't be read now.
        """
        key = progress_key(call.webhook_id)
        for _ in range(_ATTEMPTS_MAX):
            item = await self._find(call.webhook_id)
            stored = await self._coordinator.get(key)
            progress = _readable(Progress, stored)
            if stored is None or progress is None or not progress.paused:
                info = await self._info(item)
                if info.paused:
                    raise InvalidRequestError(f"the webhook stays paused: {info.paused}")
                return WebhooksResult([info])
            if progress.paused == PAUSED:
                resumed = Progress(await self._ends())
            else:
                due = [msgspec.structs.replace(one, next_ns=0) for one in progress.pending]
                resumed = msgspec.structs.replace(progress, pending=due, paused="")
            # The next owner begins with the new progress.
            result = await self._coordinator.txn(
                [unchanged(stored)],
                [Put(key, msgspec.msgpack.encode(resumed)), Delete(owner_key(call.webhook_id))],
            )
            if result.succeeded:
                return WebhooksResult([await self._info(item)])
        raise _contended()

    # ------------------------------------------------------------ dead letters

    @handles
    async def dead_letters(self, call: WebhookDeadLetters) -> DeadLettersResult:
        """Return dead letters, the oldest first, with their alerts read from the stores.

        Raises:
            InvalidRequestError: the limit is out of range.
            NotFoundError: no webhook has this id.
            UnavailableError: an alert can't be read now.
        """
        most = limits.WEBHOOK_DEAD_LETTERS_MAX
        if not 1 <= call.limit <= most:
            raise InvalidRequestError(f"limit is 1 to {most}, not {call.limit}")
        await self._find(call.webhook_id)
        found = await self._letters(call.webhook_id)
        found.sort(key=lambda one: (one[2].first_ns, one[0]))
        slots = asyncio.Semaphore(_READS_MAX)

        async def read(place: Place, letter: Letter) -> DeadLetter | None:
            async with slots:
                alert = await self._reader.alert(*place)
            if alert is None:  # an earlier state of the store, without the alert, was restored
                return None
            return DeadLetter(alert, letter.attempts, letter.first_ns, letter.last_ns, letter.error)

        try:
            async with asyncio.TaskGroup() as group:  # the first failed read ends the others
                reads = [group.create_task(read(place, letter)) for place, _, letter in found[: call.limit]]
        except ExceptionGroup as raised:
            raise raised.exceptions[0] from None
        letters = [one.result() for one in reads]
        return DeadLettersResult([letter for letter in letters if letter is not None], len(found))

    @handles
    async def redeliver(self, call: WebhookRedeliver) -> WebhooksResult:
        """Ask the webhook's owner to try dead letters again, and to resume a paused webhook.

        Ids that belong to no dead letter are ignored, because an earlier attempt of the same call may have
        moved the letters.

        Raises:
            NotFoundError: no webhook has this id.
            InvalidRequestError: the webhook is paused because the cluster is a separate copy.
            UnavailableError: other calls keep changing the letters.
        """
        item = await self._find(call.webhook_id)
        progress = _readable(Progress, await self._coordinator.get(progress_key(call.webhook_id)))
        if progress is not None and progress.paused == PAUSED:
            raise InvalidRequestError(
                "this is a separate copy, whose webhook has nothing to redeliver: to post new alerts to its "
                f"URL, run `tallymark webhooks resume {call.webhook_id}`"
            )
        wanted = set(call.alert_ids)
        resume = Put(request_key(call.webhook_id, None), b"")
        for _ in range(_ATTEMPTS_MAX + limits.WEBHOOK_DEAD_LETTERS_MAX // _REDELIVER_MAX):
            letters = await self._letters(call.webhook_id)
            letters = [one for one in letters if not wanted or one[2].alert_id in wanted]
            moved = letters[:_REDELIVER_MAX]
            result = await self._coordinator.txn(
                [unchanged(item), *(unchanged(letter) for _, letter, _ in moved)],
                [
                    resume,
                    *(Delete(letter.key) for _, letter, _ in moved),
                    *(Put(request_key(call.webhook_id, place), b"") for place, _, _ in moved),
                ],
            )
            if result.succeeded and len(moved) == len(letters):
                return WebhooksResult([await self._info(item)])
            if not result.succeeded:
                item = await self._find(call.webhook_id)
        raise _contended()

    async def _letters(self, webhook_id: str) -> list[tuple[Place, KeyValue, Letter]]:
        listed = await self._coordinator.range(letters_prefix(webhook_id))
        found: list[tuple[Place, KeyValue, Letter]] = []
        for item in listed.items:
            place, letter = place_of(item.key), _readable(Letter, item)
            if place is not None and letter is not None and item.key == letter_key(webhook_id, place):
                found.append((place, item, letter))
        return found


def check_secret(secret: str) -> None:
    """Refuse a secret that isn't a symmetric one of Standard Webhooks.

    Raises:
        InvalidRequestError: the secret is invalid. The message doesn't repeat it.
    """
    key = b""
    if secret.startswith(SECRET_PREFIX):
        try:
            key = base64.b64decode(secret.removeprefix(SECRET_PREFIX).encode(), validate=True)
        except binascii.Error, UnicodeError:
            key = b""
    if not _SECRET_BYTES_MIN <= len(key) <= _SECRET_BYTES_MAX:
        raise InvalidRequestError(
            f"a webhook's secret is {SECRET_PREFIX!r} and the base64 of {_SECRET_BYTES_MIN} to "
            f"{_SECRET_BYTES_MAX} random bytes"
        )


def id_of(webhook: Webhook) -> str:
    """Return the id of a webhook: the same for the same URL, secret and filter."""
    what = msgspec.msgpack.encode([webhook.url, webhook.secret, webhook.account_ids, webhook.metric_codes])
    return "wh_" + hashlib.blake2b(what, digest_size=12).hexdigest()


def is_id(webhook_id: str) -> bool:
    """Return whether a text can be a webhook's id."""
    name = webhook_id.removeprefix("wh_")
    return name != webhook_id and len(name) == 24 and all(one in "0123456789abcdef" for one in name)


def _check_total(total: Total) -> None:
    if total.count > limits.WEBHOOKS_MAX:
        raise InvalidRequestError(
            f"there are {limits.WEBHOOKS_MAX} webhooks already, and no more are allowed"
        )
    if total.bytes > WEBHOOKS_BYTES_MAX:
        raise InvalidRequestError(
            f"all webhooks together, with their URLs and filters, have at most {WEBHOOKS_BYTES_MAX} bytes"
        )


def _describe(
    webhook_id: str,
    webhook: Webhook,
    progress: Progress | None,
    owner: Owner | None,
    letters: int | None,
    webhooks: int,
    *,
    secret: str = "",
) -> WebhookInfo:
    """Return a webhook as callers see it.

    `letters`: their number as counted now; None: as its owner wrote it.
    """
    if progress is None:
        progress = Progress({}, paused="its progress can't be read")
    dead = progress.dead if letters is None else letters
    paused = progress.paused
    if not paused and dead >= letters_max(webhooks):
        paused = f"there are {dead} dead letters; redeliver them to resume the webhook"
    return WebhookInfo(
        id=webhook_id,
        url=webhook.url,
        account_ids=webhook.account_ids,
        accounts=webhook.accounts,
        metric_codes=webhook.metric_codes,
        description=webhook.description,
        created_at_ns=webhook.created_at_ns,
        secret=secret,
        pending=sum(entry.attempts > 0 for entry in progress.pending),
        dead=dead,
        paused=paused,
        last_error=progress.last_error,
        owner="" if owner is None else owner.node_id,
    )


def _readable[S: msgspec.Struct](kind: type[S], item: KeyValue | None) -> S | None:
    if item is None:
        return None
    try:
        return decode_value(kind, item)
    except RemoteProtocolError:
        return None


def _contended() -> UnavailableError:
    return UnavailableError("other calls keep changing webhooks", code=ErrorCode.TIMEOUT)
