"""Computes the versions that a load has after each kind of change. Pure.

A load has at most one version that is applied, or was applied last, and may have staged versions. Versions
are ordered by when they began, and staged versions follow the applied one: applying a version removes all
earlier versions. A delayed call therefore finds its version as it left it, or not at all, and never acts on
another version.
"""

from __future__ import annotations

from typing import NamedTuple

import msgspec

from tallymark_protocol import limits
from tallymark_protocol.errors import InvalidRequestError, NotFoundError
from tallymark_runtime.cluster.records import Load, StagedVersion


class Step(NamedTuple):
    """A load as a change leaves it."""

    load: Load | None  # None: nothing is left of it
    ended: tuple[str, ...] = ()  # the codes of versions that end with the change


def begun(load: Load, version: StagedVersion) -> Step:
    """Begin a version. Where there are too many, the oldest staged one ends."""
    staged = (*load.staged, version)
    kept = staged[-limits.LOAD_VERSIONS_MAX :]
    return Step(_with_staged(load, kept), _codes(staged[: -len(kept)]))


def completed(load: Load, code: str) -> Load:
    """Say that a staged version has all its events. Raises NotFoundError where the version has ended."""
    _check(load, code)
    changed = tuple(
        msgspec.structs.replace(one, is_complete=True) if one.code == code else one for one in load.staged
    )
    return load if changed == load.staged else _with_staged(load, changed)


def to_apply(load: Load, code: str) -> str:
    """Return the version that a call wants to have applied; `code` is "" where the call names none.

    Raises:
        NotFoundError: the version has ended.
        InvalidRequestError: the version is incomplete.
    """
    _check(load, code)
    wanted = code or load.staged_code or load.code
    if not wanted or any(one.code == wanted and not one.is_complete for one in load.staged):
        raise InvalidRequestError(
            f"the load {load.name!r} can't be applied yet: its file is still being stored, or was cut off"
        )
    return wanted


def applied(load: Load, code: str, now_ns: int) -> Step:
    """Have a version count, or count again. All earlier ones end."""
    before = load.codes[: load.codes.index(code)]
    later = tuple(one for one in load.staged if one.code not in (code, *before))
    return Step(_with_staged(switched(load, now_ns, code=code), later), before)


def check_applied(load: Load, code: str) -> None:
    """Check that a version counts, or counted last; `code` is "" where the call names none.

    Raises:
        NotFoundError: the version has ended.
        InvalidRequestError: the version was never applied.
    """
    _check(load, code)
    if not load.code or code not in ("", load.code):
        raise InvalidRequestError(f"the load {load.name!r} was never applied: discard it")


def switched(load: Load, now_ns: int, *, code: str) -> Load:
    """Note when a load was applied or reverted.

    No two changes have the same time, so that a time names a state.
    """
    return msgspec.structs.replace(load, code=code, changed_ns=max(now_ns, load.changed_ns + 1))


def discarded(load: Load, code: str, *, counts: bool) -> Step:
    """Forget a version and all earlier ones, except the version that counts; `code` is "" for all.

    Raises:
        NotFoundError: the version has ended.
        InvalidRequestError: the version counts.
    """
    _check(load, code)
    last = load.codes.index(code) + 1 if code else len(load.codes)
    gone = load.codes[int(counts) : last]
    if not gone:
        raise InvalidRequestError(f"the load {load.name!r} is applied: revert it first")
    if len(gone) == len(load.codes):
        return Step(None, gone)
    kept = tuple(one for one in load.staged if one.code not in gone)
    return Step(
        msgspec.structs.replace(_with_staged(load, kept), code=load.code if counts else ""),
        gone,
    )


def _with_staged(load: Load, staged: tuple[StagedVersion, ...]) -> Load:
    complete = [one.code for one in staged if one.is_complete]
    return msgspec.structs.replace(load, versions=staged, staged_code=complete[-1] if complete else "")


def _codes(versions: tuple[StagedVersion, ...]) -> tuple[str, ...]:
    return tuple(one.code for one in versions)


def _check(load: Load, code: str) -> None:
    if code and code not in load.codes:
        raise NotFoundError(
            f"the load {load.name!r} doesn't have this version any more: a later version replaced it, or it "
            "was discarded"
        )
