"""The coordinator's records of webhooks: their keys, contents and limits.

    webhooks/<id>                                   `Webhook`; only an erasure changes it, and only its names
    webhook_total                                   `Total`: the exact number of webhooks; changes with each
                                                    webhook
    webhook_instances/<instance>                    `Instance`, under its lease: a process that may deliver
    webhook_owners/<id>                             `Owner`, under its lease: the process that delivers
    webhook_progress/<id>                           `Progress`; only the owner writes it, or a resume, which
                                                    also ends the ownership
    webhook_dead/<id>/<partition>/<position>        `Letter`
    webhook_redeliver/<id>/<partition>/<position>   a dead letter that the owner should retry; b""
    webhook_redeliver/<id>/resume                   asks the owner to resume a paused webhook; b""

The records contain no usage data: alerts stay in the stores and are referenced by partition and position. One
transaction turns a dead letter into a redelivery request, and a second turns the request into a pending
delivery. At any moment an unfinished delivery is therefore exactly one of the three.

**Limits.** The coordinator's capacity is small (an embedded coordinator holds 16 MiB, and leadership needs
some of it). `limits` sets how many pending deliveries and dead letters one webhook may have, but all webhooks
together stay within `PENDING_IN_ALL` and `LETTERS_IN_ALL`: if there are many webhooks, each gets a portion. A
webhook that exceeds its portion because more webhooks were created keeps its deliveries and dead letters, but
gets no more.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable
from typing import Final

import msgspec

from tallymark_protocol import limits
from tallymark_protocol.messages import KeyPrefix
from tallymark_runtime.cluster.catalog import Catalog, RecordCatalog
from tallymark_runtime.coordinator import Coordinator, KeyValue

Place = tuple[int, int]  # partition and position: an alert's name in the store

WEBHOOKS: Final = KeyPrefix.WEBHOOKS.value
TOTAL: Final = b"webhook_total"
INSTANCES: Final = b"webhook_instances/"
OWNERS: Final = b"webhook_owners/"
PROGRESS: Final = KeyPrefix.WEBHOOK_PROGRESS.value
LETTERS: Final = b"webhook_dead/"
REQUESTS: Final = b"webhook_redeliver/"
_RESUME: Final = b"resume"

PENDING_IN_ALL: Final = 50_000  # pending deliveries of all webhooks: about 30 bytes each
LETTERS_IN_ALL: Final = 20_000  # dead letters of all webhooks: about 250 bytes each
WEBHOOKS_BYTES_MAX: Final = 2 * 1024 * 1024  # of all webhooks' records
_PORTION_MIN: Final = 20


class Webhook(msgspec.Struct, frozen=True):
    """An endpoint, and the alerts that it gets."""

    url: str
    secret: str
    account_ids: list[int]  # empty: all
    metric_codes: list[str]  # empty: all
    description: str
    created_at_ns: int
    accounts: list[str] = []  # the accounts as their callers named them, in any order


class Total(msgspec.Struct, frozen=True):
    """The number and size of all webhooks together."""

    count: int
    bytes: int


class Instance(msgspec.Struct, frozen=True):
    """An alerts process that may deliver."""

    node_id: str
    is_cut_off: bool = False  # from some partition's leader, for long


class Owner(msgspec.Struct, frozen=True):
    """The process that delivers for a webhook."""

    node_id: str
    instance: str  # the name of the process life


class Pending(msgspec.Struct, frozen=True, array_like=True):
    """A delivery that has not succeeded yet, or not been tried."""

    partition: int
    position: int
    attempts: int = 0
    first_ns: int = 0  # the time of the first attempt; 0 before it
    next_ns: int = 0  # the earliest time of the next attempt


class Progress(msgspec.Struct, frozen=True):
    """A webhook's progress: a matching alert below its partition's position is delivered, pending or dead."""

    positions: dict[int, int]
    pending: list[Pending] = []
    dead: int = 0  # the number of letters at the time of this writing
    paused: str = ""  # why nothing is tried; else ""
    last_error: str = ""  # of the last attempt; "" if it succeeded
    paid_ns: int = 0  # until when the written bytes are paid: see `write_quota`


class Letter(msgspec.Struct, frozen=True):
    """A dead letter: a delivery that was abandoned."""

    alert_id: str
    attempts: int
    first_ns: int
    last_ns: int
    error: str


def webhook_key(webhook_id: str) -> bytes:
    """Return the key of a webhook."""
    return WEBHOOKS + webhook_id.encode()


def instance_key(instance: str) -> bytes:
    """Return the key of a process life."""
    return INSTANCES + instance.encode()


def owner_key(webhook_id: str) -> bytes:
    """Return the key of a webhook's owner."""
    return OWNERS + webhook_id.encode()


def progress_key(webhook_id: str) -> bytes:
    """Return the key of a webhook's progress."""
    return PROGRESS + webhook_id.encode()


def letters_prefix(webhook_id: str) -> bytes:
    """Return the prefix of the keys of a webhook's dead letters."""
    return LETTERS + webhook_id.encode() + b"/"


def requests_prefix(webhook_id: str) -> bytes:
    """Return the prefix of the keys of requests to a webhook's owner."""
    return REQUESTS + webhook_id.encode() + b"/"


def letter_key(webhook_id: str, place: Place) -> bytes:
    """Return the key of a dead letter."""
    return letters_prefix(webhook_id) + _name_of(place)


def request_key(webhook_id: str, place: Place | None) -> bytes:
    """Return the key of a request to try a dead letter again, or (None) to resume."""
    return requests_prefix(webhook_id) + (_RESUME if place is None else _name_of(place))


def _name_of(place: Place) -> bytes:
    return b"%d/%d" % place


def place_of(key: bytes) -> Place | None:
    """Return the place in a letter's or request's key, or None if the key has none."""
    parts = key.rsplit(b"/", 2)
    if len(parts) == 3 and parts[1].isdigit() and parts[2].isdigit():
        return int(parts[1]), int(parts[2])
    return None


def _bound_of_one(most: int, in_all: int, webhooks: int) -> int:
    """Return a bound for one webhook: `most`, or its portion of `in_all` if there are many webhooks."""
    return max(_PORTION_MIN, min(most, in_all // max(webhooks, 1)))


def pending_max(webhooks: int) -> int:
    """Return how many pending deliveries a webhook may have, given the number of webhooks."""
    return _bound_of_one(limits.WEBHOOK_PENDING_MAX, PENDING_IN_ALL, webhooks)


def letters_max(webhooks: int) -> int:
    """Return the number of dead letters that pauses a webhook, given the number of webhooks."""
    return _bound_of_one(limits.WEBHOOK_DEAD_LETTERS_MAX, LETTERS_IN_ALL, webhooks)


class InstanceCatalog(RecordCatalog[Instance]):
    """The instances that may deliver."""

    def __init__(self, coordinator: Coordinator, on_change: Callable[[], None]) -> None:
        super().__init__(coordinator, INSTANCES, Instance, on_change)

    def able(self) -> set[str]:
        """Return the instances that should own webhooks: those that reach all leaders, or else all."""
        able = {name for name, instance in self.records.items() if not instance.is_cut_off}
        return able or set(self.records)


class OwnerCatalog(RecordCatalog[Owner]):
    """The owners, by webhook."""

    def __init__(self, coordinator: Coordinator, on_change: Callable[[], None]) -> None:
        super().__init__(coordinator, OWNERS, Owner, on_change)

    def revision_of(self, webhook_id: str, instance: str) -> int:
        """Return the create revision of a webhook's owner key if it is this instance's, else 0."""
        owner, item = self.records.get(webhook_id), self.item(owner_key(webhook_id))
        return 0 if owner is None or item is None or owner.instance != instance else item.create_revision

    def held(self) -> dict[str, int]:
        """Return how many webhooks each instance owns, without the instances that own none."""
        return Counter(owner.instance for owner in self.records.values())

    def is_free(self, webhook_id: str) -> bool:
        """Return whether a webhook has no known owner. An unreadable key counts as an owner."""
        return self.item(owner_key(webhook_id)) is None


class RequestCatalog(Catalog):
    """The requests to owners.

    `on_request` is called with the id of the webhook that a new request is about.
    """

    def __init__(self, coordinator: Coordinator, on_request: Callable[[str], None]) -> None:
        super().__init__(coordinator, REQUESTS)
        self._on_request = on_request
        self._by_webhook: dict[str, dict[bytes, KeyValue]] = {}

    def on_put(self, item: KeyValue) -> None:
        """Take a new request."""
        webhook_id = self._webhook_id(item)
        self._by_webhook.setdefault(webhook_id, {})[item.key] = item
        self._on_request(webhook_id)

    def on_delete(self, item: KeyValue) -> None:
        """Drop a finished request."""
        webhook_id = self._webhook_id(item)
        of_webhook = self._by_webhook.get(webhook_id, {})
        of_webhook.pop(item.key, None)
        if not of_webhook:
            self._by_webhook.pop(webhook_id, None)

    def of(self, webhook_id: str) -> list[KeyValue]:
        """Return the requests to a webhook's owner, by key."""
        return [item for _, item in sorted(self._by_webhook.get(webhook_id, {}).items())]

    @staticmethod
    def _webhook_id(item: KeyValue) -> str:
        return item.key[len(REQUESTS) :].split(b"/", 1)[0].decode("utf-8", "replace")
