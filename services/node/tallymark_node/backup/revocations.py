"""Makes later revocations hold in the coordinator's keys of a restore. Pure.

A later state only takes access away. A key that was created after the restored moment stays gone.
"""

from __future__ import annotations

from typing import NamedTuple

import msgspec

from tallymark_runtime.auth.access import KEYS, REQUIRED, SECRETS, KeyRecord, Required, TokenSecrets
from tallymark_runtime.cluster.records import decode_value
from tallymark_runtime.coordinator import KeyValue
from tallymark_runtime.recovery.encryption import WEBHOOKS, is_unreadable
from tallymark_runtime.recovery.merge import Merge


class LaterState(NamedTuple):
    """The newest keys that a target has of a cluster, decrypted as far as possible."""

    time_ns: int
    items: list[KeyValue]
    erased: dict[int, int]  # by account, when its erasure was requested; also of filed erasures
    problem: str = ""  # why some changes may be missing


def with_revocations(
    items: list[KeyValue], later: LaterState, revision: int
) -> tuple[list[KeyValue], list[str]]:
    """Return keys without what a later state has revoked, and a sentence for each revocation.

    Keys from after `revision` were made by the restored cluster itself, and stay.
    """
    theirs = {item.key: item for item in later.items}
    kept, notes = {item.key: item for item in items}, []
    inherited = [item for item in items if item.create_revision <= revision]
    for item in inherited:
        if item.key.startswith(KEYS):
            key, other = decode_value(KeyRecord, item), theirs.get(item.key)
            if other is None or decode_value(KeyRecord, other).digest != key.digest:
                del kept[item.key]
                notes.append(f"the key {key.name} stays revoked")
        elif item.key == SECRETS and item.mod_revision <= revision:
            valid = [one for one in _token_secrets(item) if one in _token_secrets(theirs.get(SECRETS))]
            if valid != _token_secrets(item):
                del kept[SECRETS]
                notes.append("earlier customer tokens stay revoked")
            if valid:
                kept[SECRETS] = msgspec.structs.replace(
                    item, value=msgspec.msgpack.encode(TokenSecrets(valid))
                )
    if _requires_keys(theirs.get(REQUIRED)) and not _requires_keys(kept.get(REQUIRED)):
        kept[REQUIRED] = KeyValue(REQUIRED, theirs[REQUIRED].value, revision, revision, 1)
        notes.append("keys stay required")
    merge = Merge(kept.values(), later.time_ns)
    for item in inherited:
        if item.key.startswith(WEBHOOKS) and item.key not in theirs:
            name = item.key.removeprefix(WEBHOOKS)
            merge.drop_webhook(name)
            notes.append(f"the webhook {name.decode()} stays deleted")
    return merge.items, notes


def _token_secrets(item: KeyValue | None) -> list[bytes]:
    return [] if item is None or is_unreadable(item) else decode_value(TokenSecrets, item).secrets


def _requires_keys(item: KeyValue | None) -> bool:
    return item is not None and decode_value(Required, item).required
