"""Keeps a running backup from losing an object that `pruning` deletes at the same moment, without a lock.

A backup may reuse an object that no manifest lists, such as an interrupted backup's. Each side therefore
writes first and reads afterwards::

    pruning   announces the objects, reads the manifests, deletes the unlisted objects, ends the announcement
    backup    writes its manifest, reads the announcements, checks that its objects exist

If the manifest is written before the announcement, pruning finds it and spares its objects. Otherwise the
backup finds the announcement, or finds that the object is gone. The backup then withdraws its manifest and
starts over, storing announced objects under other names. Nobody waits, so a killed command blocks nobody.

An object that a finished backup lists is safe while that backup's manifest exists. A server therefore checks
only its previous manifest and its new objects, however many objects the target has.
"""

from __future__ import annotations

import contextlib
from collections.abc import AsyncIterator, Collection
from typing import Final

import msgspec

from tallymark_node.backup import layout, requests
from tallymark_runtime.object_stores.targets import Target, write_object
from tallymark_store.engine.ports import Offload

_FOLDER: Final = "deletions"
_LOOKS_PER_LISTING: Final = 16  # up to this many objects of a folder are cheaper to look up than to list
_ABANDONED_NS: Final = 7 * 86_400 * 10**9  # the age at which an announcement's command counts as dead


class _Announcement(msgspec.Struct, frozen=True):
    objects: list[str]


@contextlib.asynccontextmanager
async def announcing(
    target: Target, objects: list[str], offload: Offload, *, now_ns: int, token: str
) -> AsyncIterator[None]:
    """Announce that the block may delete these objects. `token` is unique to the caller. Raises OSError."""
    name = f"{_FOLDER}/{now_ns:020d}-{token}.json"
    await offload(write_object, target, name, layout.encode_checked(_Announcement(objects)))
    yield
    # After an error the announcement stays, because a deletion that timed out may still take effect.
    await offload(target.delete, name)


def announced(target: Target) -> set[str]:
    """Return the objects that may be deleted at any moment. Raises OSError."""
    found: set[str] = set()
    for name in target.names(_FOLDER):
        # The command of an unfinished announcement has yet to read the manifests.
        announcement = layout.load_checked(target, f"{_FOLDER}/{name}", _Announcement)
        found.update([] if announcement is None else announcement.objects)
    return found


async def is_endangered(target: Target, objects: Collection[str], offload: Offload) -> bool:
    """Return whether any of the objects is announced or gone. Raises OSError."""
    # First: an announcement ends only after its objects are gone.
    if not (await offload(announced, target)).isdisjoint(objects):
        return True
    folders = {layout.folder_of(name) for name in objects}
    if len(objects) > _LOOKS_PER_LISTING * len(folders):
        objects = set(objects) - await requests.list_stored(target, folders, offload)
    return None in await requests.for_each(lambda name: offload(target.size, name), sorted(objects))


def remove_abandoned(target: Target, now_ns: int) -> None:
    """Remove the announcements of commands that were killed. Raises OSError."""
    for name in target.names(_FOLDER):
        announced_ns = name.partition("-")[0]
        if announced_ns.isdecimal() and now_ns - int(announced_ns) >= _ABANDONED_NS:
            target.delete(f"{_FOLDER}/{name}")
