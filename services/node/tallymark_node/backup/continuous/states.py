"""Reads what a bucket has of a moment without restoring it. Calls raise OSError and LaterFormatError."""

from __future__ import annotations

import contextlib
from collections.abc import Sequence
from typing import Final

import msgspec

from tallymark_node.backup import layout
from tallymark_node.backup.continuous import increments, moments
from tallymark_node.backup.continuous.chain import Chain, in_order
from tallymark_node.backup.continuous.increments import Increment
from tallymark_node.backup.continuous.moments import Moment
from tallymark_node.backup.continuous.replay import READS_MAX, load_base
from tallymark_node.backup.erasures import erasures_in
from tallymark_node.backup.history import readable_backups
from tallymark_node.backup.layout import Backup, DamagedObjectError
from tallymark_node.backup.revocations import LaterState
from tallymark_protocol.errors import RemoteProtocolError
from tallymark_protocol.periods.instants import rfc3339
from tallymark_runtime.coordinator import KeyValue
from tallymark_runtime.object_stores.targets import Target
from tallymark_runtime.recovery import encryption
from tallymark_runtime.recovery.erased import has_filed, requested_in
from tallymark_store.checkpoints.checkpoint import Manifest

_PART_READS_MAX: Final = 8  # increments whose parts are checked at a time


async def keys_at(chain: Chain, moment: Moment) -> tuple[list[KeyValue], str]:
    """Return a moment's encrypted keys, and the error of an increment whose changes they lack, or "".

    Raises:
        RemoteProtocolError: the increment with all keys is damaged, and so is the full backup.
    """

    async def read(number: int) -> Increment | str:
        try:
            return await chain.read(number)
        except DamagedObjectError as error:
            return error.message

    keys: dict[bytes, KeyValue] = {}
    changes: list[Increment] = []  # the newest first
    problem = ""
    async with in_order(map(read, range(moment.number, moment.contents.base.after, -1)), READS_MAX) as found:
        async for one in found:
            if isinstance(one, str):
                problem = one
                continue
            if one.keys or one.deleted_keys:
                changes.append(msgspec.structs.replace(one, records=()))
            if one.has_all_keys:
                break
        else:
            base = await load_base(chain, moment.contents)
            keys = {item.key: item for item in await chain.request(layout.load_items, chain.target, base)}
    for change in reversed(changes):
        change.apply_keys(keys)
    return [keys[key] for key in sorted(keys)], problem


async def later_state(chain: Chain, moment: Moment, secrets: Sequence[str]) -> LaterState:
    """Return a moment's erasures, and its keys for their revocations. Raises as `keys_at`."""
    items, problem = await keys_at(chain, moment)
    erased: dict[int, int] = {}
    if has_filed(items):
        try:
            base = await load_base(chain, moment.contents)
            erased, damage = await chain.request(erasures_in, chain.target, base)
        except RemoteProtocolError as error:
            damage = error.message
        problem = problem or damage
    revealed = encryption.reveal(items, secrets, moment.contents.cluster.cluster_id, [])
    return LaterState(moment.cut_ns, revealed, erased | requested_in(items), problem)


async def way_out(chain: Chain, number: int, error: RemoteProtocolError) -> str:
    """Return what an operator can restore, after the restore of an increment has failed with an error."""
    first = await moments.oldest(chain, number)
    while first and (moment := await moments.last_readable(chain, number, above=first.number - 1)):
        number = await _intact_up_to(chain, moment, error.details.get("object", ""))
        if number == moment.number:
            return (
                "restore the last moment before the damage: run `tallymark cluster restore` with "
                f"--at {rfc3339(moment.cut_ns)}"
            )
    return "select a full backup from `tallymark cluster restore --list`: no earlier moment is intact"


async def _intact_up_to(chain: Chain, moment: Moment, damaged_object: str) -> int:
    """Return a moment's number if its objects are intact, and otherwise the number to try next."""

    async def is_intact(number: int) -> bool:
        with contextlib.suppress(DamagedObjectError):
            increment = await chain.read(number)
            for part in increment.parts:
                await chain.read_part(increment, part)
            return True
        return False

    intact = moment.contents.base.after
    try:
        base = await load_base(chain, moment.contents)
    except RemoteProtocolError:
        return intact
    if damaged_object in base.objects:  # full backups share objects
        return intact
    async with in_order(map(is_intact, range(intact + 1, moment.number + 1)), _PART_READS_MAX) as found:
        while await anext(found, False):
            intact += 1
    return intact - (increments.name_of(intact) == damaged_object)


def backup_after(target: Target, last: Moment) -> Backup | None:
    """Return the newest full backup that goes beyond the last increment, as with several processes."""
    contents = last.contents
    for backup in readable_backups(target):
        if backup.number <= contents.base.backup:
            break
        if backup.taken_ns <= last.cut_ns or backup.cluster.lasting_id != contents.cluster.lasting_id:
            continue
        # Every start has a higher epoch. A replaced server may finish a backup, but under its old epoch.
        if backup.cluster != contents.cluster or any(
            _last_epoch(part) > end.epoch for part, end in zip(backup.partitions, contents.ends, strict=True)
        ):
            return backup
    return None


def _last_epoch(part: layout.PartitionBackup) -> int:
    if part.log:
        return part.log[-1].end_epoch
    return msgspec.msgpack.decode(part.checkpoint, type=Manifest).epoch if part.checkpoint else 0
