"""Finds the erasures that a restore must repeat (ADR 79).

A backup has every erasure in its keys, or in its list of filed erasures. That list is the result of `pack`.
Under a continuous backup, an erasure is filed only once the newest full backup has it. Each moment therefore
has every erasure in its own keys, or in its base.
"""

from __future__ import annotations

from collections.abc import Mapping

import numpy as np

from tallymark_node.backup import layout
from tallymark_node.backup.layout import Backup
from tallymark_protocol.errors import RemoteProtocolError
from tallymark_runtime.catalogs.erasures import unpack
from tallymark_runtime.disk import Disk
from tallymark_runtime.object_stores.targets import Target
from tallymark_runtime.recovery.erased import requested_in
from tallymark_store.checkpoints.loader import read_erased
from tallymark_store.partition.folder import folder


def erasures_in(target: Target, backup: Backup) -> tuple[dict[int, int], str]:
    """Return by account when a backup's erasures were requested, and why some may be missing, or "".

    Raises:
        OSError: the target can't be read.
    """
    found: dict[int, int] = {}
    problem = ""
    try:
        if (listed := backup.filed_erasures) is not None:
            data = b"".join(layout.read_object(target, listed.object, listed.bytes, listed.crc32c))
            found.update(zip(*unpack(data), strict=True))
    except RemoteProtocolError as error:
        problem = error.message
    try:
        found |= requested_in(layout.load_items(target, backup))
    except RemoteProtocolError as error:
        problem = error.message
    return found, problem


def without_filed(requested: Mapping[int, int], store: Disk, partition_count: int) -> dict[int, int]:
    """Return the erasures that the checkpoints of a stopped store don't have as filed.

    The others were finished before those checkpoints, so nothing in the store's folder has their data.
    """
    rest = np.fromiter(requested, np.uint64, len(requested))
    for number in range(partition_count if requested else 0):
        erased = read_erased(store.at("checkpoints").at(folder(number)))
        rest = rest[erased.subset(erased.is_filed).offsets_of(rest) < 0]
    return {account: requested[account] for account in rest.tolist()}
