"""Encrypts the secrets of webhooks, senders and customer tokens in a backup and in a store's copy.

The coordinator has to store these secrets in plain text. More people can usually read a backup, so records
that contain secrets are encrypted there with the cluster secret (the setting `cluster_secret_file`). The
encryption is deterministic, so a later backup doesn't copy unchanged records again.
"""

from __future__ import annotations

import functools
import hashlib
from collections.abc import Sequence
from contextlib import suppress
from typing import TYPE_CHECKING, Final

from msgspec.structs import replace

from tallymark_protocol.errors import InvalidRequestError
from tallymark_protocol.messages import KeyPrefix
from tallymark_runtime.auth.access import SECRETS
from tallymark_runtime.cluster.records import SENDERS
from tallymark_runtime.coordinator import KeyValue

if TYPE_CHECKING:
    from cryptography.hazmat.primitives.ciphers.aead import AESSIV

WEBHOOKS: Final = KeyPrefix.WEBHOOKS.value
SENDER_STATES: Final = b"sender_states/"
_WITH_SECRETS: Final = (WEBHOOKS, SENDERS, SECRETS)
# All keys that say something about webhooks, such as how many there are, begin like this.
_OF_WEBHOOKS: Final = b"webhook"
_SEALED: Final = b"\xc1sealed"  # no value in MessagePack begins with this byte
_WITHHELD: Final = b"\xc1withheld"  # followed by the digest of the value
_KEY_BYTES: Final = 64


def count(items: list[KeyValue]) -> int:
    """Return how many records with secrets there are."""
    return sum(item.key.startswith(_WITH_SECRETS) for item in items)


def seal(items: list[KeyValue], secret: str, cluster_id: str) -> list[KeyValue]:
    """Return a cluster's keys with its secrets encrypted."""
    return [
        replace(item, value=_SEALED + _cipher(secret, cluster_id).encrypt(item.value, [item.key]))
        if item.key.startswith(_WITH_SECRETS)
        else item
        for item in items
    ]


def proof(secret: str, cluster_id: str) -> bytes:
    """Return bytes by which a cluster's secret is recognised, even if it has encrypted no record."""
    return _cipher(secret, cluster_id).encrypt(b"proof", None)


def is_sealed(items: list[KeyValue]) -> bool:
    """Return whether secrets are encrypted."""
    return any(item.value.startswith(_SEALED) for item in items)


def unseal(items: list[KeyValue], secrets: Sequence[str], cluster_id: str) -> list[KeyValue]:
    """Return the keys as they were before `seal`.

    Raises:
        InvalidRequestError: none of these was the cluster's secret.
    """
    if not is_sealed(items):
        return items
    from cryptography.exceptions import InvalidTag

    for secret in secrets:
        cipher = _cipher(secret, cluster_id)
        with suppress(InvalidTag):
            return [
                replace(item, value=cipher.decrypt(item.value.removeprefix(_SEALED), [item.key]))
                if item.value.startswith(_SEALED)
                else item
                for item in items
            ]
    raise InvalidRequestError(
        "the backup's webhooks, senders and customer token secrets are encrypted with the old cluster's "
        "secret: give it in TALLYMARK_CLUSTER_SECRET or TALLYMARK_CLUSTER_SECRET_FILE, or skip them with "
        "--without-secrets and create them again"
    )


def withhold(items: list[KeyValue]) -> list[KeyValue]:
    """Return a cluster's keys with digests in place of the values that have secrets."""
    return [
        replace(item, value=_withheld(item)) if item.key.startswith(_WITH_SECRETS) else item for item in items
    ]


def _withheld(item: KeyValue) -> bytes:
    return _WITHHELD + hashlib.sha256(item.value).digest()


def reveal(
    items: list[KeyValue], secrets: Sequence[str], cluster_id: str, others: list[KeyValue]
) -> list[KeyValue]:
    """Return the keys as they were before `seal` or `withhold`, as far as possible.

    `others` may have withheld values.
    """
    with suppress(InvalidRequestError):
        items = unseal(items, secrets, cluster_id)
    known = {(item.key, _withheld(item)): item.value for item in others if item.key.startswith(_WITH_SECRETS)}
    return [replace(item, value=known.get((item.key, item.value), item.value)) for item in items]


def is_unreadable(item: KeyValue) -> bool:
    """Return whether a record is encrypted or withheld."""
    return item.key.startswith(_WITH_SECRETS) and item.value.startswith((_SEALED, _WITHHELD))


def without(items: list[KeyValue]) -> list[KeyValue]:
    """Return the keys without webhooks, senders and secrets of customer tokens.

    The records of reported usage stay.
    """
    gone = (_OF_WEBHOOKS, SENDERS, SENDER_STATES, SECRETS)
    return [item for item in items if not item.key.startswith(gone)]


@functools.lru_cache(maxsize=4)  # the key takes 50 ms to derive, and a store encrypts with every change
def _cipher(secret: str, cluster_id: str) -> AESSIV:
    # Late: it takes long to import, and a store without such records needs none of it.
    from cryptography.hazmat.primitives.ciphers.aead import AESSIV

    salt = f"tallymark backup {cluster_id}".encode()  # part of the format of backups
    return AESSIV(hashlib.scrypt(secret.encode(), salt=salt, n=2**14, r=8, p=1, dklen=_KEY_BYTES))
