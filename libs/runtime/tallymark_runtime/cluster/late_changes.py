"""Rejects stale changes: delayed requests whose caller timed out, and whose target has changed meanwhile."""

from __future__ import annotations

from tallymark_protocol.errors import ErrorCode, NotFoundError, UnavailableError
from tallymark_protocol.messages import Found
from tallymark_runtime.cluster.records import RECOVERY
from tallymark_runtime.coordinator.port import Coordinator, KeyValue


def changed(what: str, by: str = "was changed by another call") -> UnavailableError:
    """Return the error with the code CHANGED, upon which callers read again."""
    return UnavailableError(f"{what} {by} meanwhile", code=ErrorCode.CHANGED, retriable=False)


def created_anew(what: str, code: ErrorCode = ErrorCode.NOT_FOUND) -> NotFoundError:
    """Return the error for a change to an object that was deleted and recreated under the same name."""
    return NotFoundError(f"{what} was deleted and recreated", code=code)


def check_unchanged(item: KeyValue | None, as_of: int, what: str) -> None:
    """Refuse to change a key that has changed after the revision that the caller knows (0: none).

    Raises:
        UnavailableError: see `changed`.
    """
    if item is not None and 0 < as_of < item.mod_revision:
        raise changed(what)


async def check_same(coordinator: Coordinator, item: KeyValue, as_of: int, what: str) -> None:
    """Refuse to delete a key that was deleted, and created anew, after the revision that the caller knows.

    A recovery creates every key again, with a new revision. Such a key is still the one that the caller
    knows.

    Raises:
        NotFoundError: the key that the caller knows is gone.
    """
    if 0 < as_of < item.create_revision:
        recovery = await coordinator.get(RECOVERY)
        if recovery is None or recovery.mod_revision < item.create_revision:
            raise created_anew(what)


def check_found(found: Found | None, uid: int, version: int, what: str) -> None:
    """Refuse to change another version of a metric or feature than the caller has read (None: any).

    Raises:
        UnavailableError: see `changed`.
    """
    if found is not None and found != Found(uid, version):
        raise changed(what, "was changed by another administrator")
