"""Encrypts the secrets of webhooks, senders and customer tokens in a backup.

The coordinator has to store these secrets in plain text. More people can usually read a backup, so records that contain
secrets are encrypted there with the cluster secret (the setting `cluster_secret_file`). The encryption is
deterministic, so a later backup doesn't copy unchanged records again.
"""

from __future__ import annotations

import hashlib
from collections.abc import Sequence
from contextlib import suppress
from typing import Final

from cryptography.exceptions import InvalidTag
from cryptography.hazmat.primitives.ciphers.aead import AESSIV
from msgspec.structs import replace

from tallymark_alerts.senders.records import STATES
from tallymark_alerts.webhooks.coordinator_records import WEBHOOKS
from tallymark_protocol.errors import InvalidRequestError
from tallymark_runtime.auth.access import SECRETS
from tallymark_runtime.cluster.records import SENDERS
from tallymark_runtime.coordinator import KeyValue

_WITH_SECRETS: Final = (WEBHOOKS, SENDERS, SECRETS)
# All keys that say something about webhooks, such as how many there are, begin like this.
_OF_WEBHOOKS: Final = b"webhook"
_SEALED: Final = b"\xc1sealed"  # no value in MessagePack begins with this byte
_KEY_BYTES: Final = 64


def count(items: list[KeyValue]) -> int:
    """Return how many records with secrets there are."""
    return sum(item.key.startswith(_WITH_SECRETS) for item in items)


def seal(items: list[KeyValue], secret: str, cluster_id: str) -> list[KeyValue]:
    """Return a cluster's keys with its secrets encrypted."""
    cipher = _cipher(secret, cluster_id)
    return [
        replace(item, value=_SEALED + cipher.encrypt(item.value, [item.key]))
        if item.key.startswith(_WITH_SECRETS)
        else item
        for item in items
    ]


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
        "secret: set TALLYMARK_CLUSTER_SECRET_FILE to that secret's file, or skip them with "
        "--without-secrets and create them again"
    )


def without(items: list[KeyValue]) -> list[KeyValue]:
    """Return the keys without webhooks, senders and secrets of customer tokens. The records of reported usage stay."""
    gone = (_OF_WEBHOOKS, SENDERS, STATES, SECRETS)
    return [item for item in items if not item.key.startswith(gone)]


def _cipher(secret: str, cluster_id: str) -> AESSIV:
    salt = f"tallymark backup {cluster_id}".encode()  # part of the format of backups
    return AESSIV(hashlib.scrypt(secret.encode(), salt=salt, n=2**14, r=8, p=1, dklen=_KEY_BYTES))
