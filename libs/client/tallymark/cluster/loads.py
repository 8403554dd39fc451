"""Loads: events that count for a metric together, once they are applied, and can be taken back together."""

from __future__ import annotations

import datetime as dt
from collections import OrderedDict
from typing import Final

import msgspec

from tallymark.cluster import load_repeats
from tallymark.cluster.conditional_updates import Ask, change, delete
from tallymark.cluster.load_repeats import LoadRepeats
from tallymark.reading.queries import AsyncQueryCalls
from tallymark_protocol import messages
from tallymark_protocol.definitions.loads import MARK_DIGITS, LoadState, check_load_name, version_code
from tallymark_protocol.errors import NotFoundError, UnavailableError
from tallymark_protocol.messages import (
    LoadApply,
    LoadCreate,
    LoadDiscard,
    LoadInfo,
    LoadList,
    LoadRevert,
    LoadsResult,
)
from tallymark_protocol.periods.boundaries import from_ns

_BEGUN_MAX: Final = 10_000  # loads of which a client knows the version that it has begun


class LoadVersion(msgspec.Struct, frozen=True, kw_only=True):
    """A version of a load that is staged."""

    code: str  # of its events
    created_at: dt.datetime
    is_complete: bool  # False: its events are still being stored, or their sender was cut off


class Load(msgspec.Struct, frozen=True, kw_only=True):
    """A load of a metric.

    Send its events as those of the metric `code`, with `ingest` or `ingest_columns`; queries with that code answer about this load
    alone.
    """

    name: str
    metric_code: str
    state: LoadState
    code: str  # of the version that the call was about; from `get` and `list`: of the newest staged one, or else of the applied one
    is_replaced: bool  # whether a staged version waits to replace the applied version
    created_at: dt.datetime
    changed_at: dt.datetime | None  # when it was applied or reverted last; None: never
    applied_code: str = ""  # of the events that were applied last; "": none were
    versions: list[LoadVersion] = []  # the staged ones, the oldest first


class AsyncLoads:
    """The loads of metrics: `client.loads`.

    A load's events are durable at once, but count only from `apply` on, and until `revert`. Both take the same short time for any
    number of events. Every call takes `timeout`, in seconds, and raises `UnavailableError` if the service couldn't answer within
    it; every call can be repeated.

    A load can have several versions, begun by several programs. They don't disturb each other, and a call that comes late, because its
    caller gave up, changes nothing that is newer.
    """

    def __init__(self, client: AsyncQueryCalls) -> None:
        self._client = client
        self._call = client._call
        self._begun: OrderedDict[tuple[str, str], str] = OrderedDict()  # by load, the version begun here last

    async def create(
        self,
        metric_code: str,
        name: str,
        *,
        replace: bool = False,
        mark: str = "",
        timeout: float | None = None,
    ) -> Load:
        """Begin a load, or go on with one whose events are still staged.

        Args:
            metric_code: the metric for which the events shall count.
            name: the load's name, such as "aws-2026-11".
            replace: True: begin a new version. The version that was applied counts until the new one is applied. Of a load's staged
                versions, the last eight are kept.
            mark: as for `begin`, if the call begins the load.
            timeout: seconds, retries included.

        Raises:
            AlreadyExistsError: the load was applied already, and `replace` isn't set.
            NotFoundError: no metric has this code.
            InvalidRequestError: the metric counts distinct values, or the name is invalid.
        """
        check_load_name(name)
        if replace:
            # In two steps, so that a first one that comes late leaves no empty version that somebody applies.
            load = await self.begin(metric_code, name, mark=mark, timeout=timeout)
            load = await self.complete(metric_code, name, load, timeout=timeout)
        else:
            call = LoadCreate(metric_code, name, mark=mark)
            load = _single(await self._call(call, LoadsResult, timeout))
        self._begun[metric_code, name] = load.code
        self._begun.move_to_end((metric_code, name))
        if len(self._begun) > _BEGUN_MAX:
            self._begun.popitem(last=False)
        return load

    async def begin(
        self, metric_code: str, name: str, *, mark: str = "", timeout: float | None = None
    ) -> Load:
        """Begin a new version that can't be applied before `complete`, for events of which a part alone would be wrong.

        Args:
            metric_code: as for `create`.
            name: as for `create`.
            mark: 16 hexadecimal digits, with which the version's code ends; "": random ones. The same call again returns the version.
            timeout: seconds, retries included.
        """
        check_load_name(name)
        code = version_code(metric_code, mark or self.new_mark())
        return _single(await self._call(LoadCreate(metric_code, name, True, code), LoadsResult, timeout))

    def new_mark(self) -> str:
        """Return a mark for `begin`. Versions of several metrics may share it."""
        return f"{self._client._rng.getrandbits(64):0{MARK_DIGITS}x}"

    async def complete(
        self, metric_code: str, name: str, version: Load | str, *, timeout: float | None = None
    ) -> Load:
        """Say that a version has all its events, so that it can be applied; or go on with it, to add some.

        Raises:
            NotFoundError: a later version took its place, or it was discarded.
        """
        code = _code(version)
        load = _single(await self._call(LoadCreate(metric_code, name, False, code), LoadsResult, timeout))
        if load.code != code:  # a server of an early release, which knows only the newest version
            raise _ended(name)
        return load

    async def apply(
        self, metric_code: str, name: str, version: Load | str | None = None, *, timeout: float | None = None
    ) -> Load:
        """Have a load count, in place of its earlier version. Every total has it once the call returns.

        An event whose id the metric has already counts twice from then on: `repeats` finds such events.

        Args:
            metric_code: the metric.
            name: the load's name.
            version: the version to apply, or its code. None: the version that this client has begun last; if it has begun none since it
                applied one, the newest complete one.
            timeout: seconds, retries included.

        Raises:
            NotFoundError: the metric has no such load, or a later version took the place of this one.
            InvalidRequestError: the version is incomplete.
        """
        wanted = self._begun.get((metric_code, name), "") if version is None else _code(version)

        async def attempt(ask: Ask) -> Load:
            nonlocal wanted
            info = await _read(ask, metric_code, name)
            wanted = wanted or info.staged_code or info.code
            if wanted not in _applicable(info):
                raise _ended(name)
            found = _single(await ask(LoadApply(metric_code, name, wanted, info.changed_at_ns), LoadsResult))
            if found.applied_code != wanted:
                raise UnavailableError(
                    f"the server's release has applied another version of the load {name!r}: go on with the upgrade, and apply "
                    "this one again",
                    retriable=False,
                )
            return found

        load = await change(self._client, attempt, timeout)
        self._forget(metric_code, name, wanted)
        return load

    async def repeats(
        self, metric_code: str, name: str, version: Load | str | None = None, *, timeout: float | None = None
    ) -> LoadRepeats:
        """Return the events of a load whose ids the metric has from elsewhere, as when a file was loaded without the load, too.

        The service knows an id for 35 days after it last came. The call reads the whole load: the version given, or else the newest one.

        Raises:
            NotFoundError: the metric has no such load.
        """
        code = (
            (await self.get(metric_code, name, timeout=timeout)).code if version is None else _code(version)
        )
        others = [
            other.applied_code
            for other in await self.list(metric_code, timeout=timeout)
            if other.state is LoadState.APPLIED and other.name != name
        ]
        return await load_repeats.repeats(self._client, metric_code, code, others, timeout=timeout)

    async def revert(self, metric_code: str, name: str, *, timeout: float | None = None) -> Load:
        """Have a load count no more. `apply` has it count again. Sealed periods keep it.

        Raises:
            NotFoundError: the metric has no such load, or another version was applied during the call.
            InvalidRequestError: the load was never applied.
        """
        version = ""

        async def attempt(ask: Ask) -> Load:
            nonlocal version
            info = await _read(ask, metric_code, name)
            version = version or info.code
            return _single(await ask(LoadRevert(metric_code, name, version, info.changed_at_ns), LoadsResult))

        return await change(self._client, attempt, timeout)

    async def discard(
        self, metric_code: str, name: str, version: Load | str | None = None, *, timeout: float | None = None
    ) -> None:
        """Forget a version of a load and all earlier versions, but not the version that counts.

        Args:
            metric_code: the metric.
            name: the load's name.
            version: the last version to forget, or its code. None: the version that this client has begun last, or else the newest.
            timeout: seconds, retries included.

        Raises:
            NotFoundError: the metric has no such load.
            InvalidRequestError: the load counts, and has no staged version: revert it first.
        """
        last = self._begun.get((metric_code, name), "") if version is None else _code(version)

        async def attempt(ask: Ask) -> None:
            nonlocal last
            info = await _read(ask, metric_code, name)
            last = last or (info.versions[-1].code if info.versions else info.staged_code or info.code)
            await delete(ask, LoadDiscard(metric_code, name, last, info.changed_at_ns), LoadsResult)

        await change(self._client, attempt, timeout)
        self._forget(metric_code, name, last)

    def _forget(self, metric_code: str, name: str, version: str) -> None:
        if self._begun.get((metric_code, name)) == version:
            del self._begun[metric_code, name]

    async def get(self, metric_code: str, name: str, *, timeout: float | None = None) -> Load:
        """Return a load. Raises NotFoundError."""
        for load in await self.list(metric_code, timeout=timeout):
            if load.name == name:
                return load
        raise _unknown(metric_code, name)

    async def list(self, metric_code: str, *, timeout: float | None = None) -> list[Load]:
        """Return the loads of a metric, the oldest first."""
        found: LoadsResult = await self._call(LoadList(metric_code), LoadsResult, timeout)
        return [load_of(info) for info in found.loads if info.name]


def load_of(info: LoadInfo) -> Load:
    """Read a load from a message."""
    versions = info.versions
    if info.staged_code and not versions:  # a server of an early release knows one, and names it so
        versions = [messages.LoadVersion(info.staged_code, info.created_at_ns, True)]
    return Load(
        name=info.name,
        metric_code=info.metric_code,
        state=LoadState(info.state),
        code=info.staged_code or info.code,
        is_replaced=bool(info.code) and any(one.is_complete for one in versions),
        created_at=from_ns(info.created_at_ns),
        changed_at=from_ns(info.changed_at_ns) if info.changed_at_ns else None,
        applied_code=info.code,
        versions=[
            LoadVersion(code=one.code, created_at=from_ns(one.created_at_ns), is_complete=one.is_complete)
            for one in versions
        ],
    )


def _single(result: LoadsResult) -> Load:
    return load_of(result.loads[0])


def _code(version: Load | str) -> str:
    return version.code if isinstance(version, Load) else version


async def _read(ask: Ask, metric_code: str, name: str) -> LoadInfo:
    """Return a load as it is before a change. Raises NotFoundError."""
    result: LoadsResult = await ask(LoadList(metric_code), LoadsResult)
    for info in result.loads:
        if info.name == name:
            return info
    raise _unknown(metric_code, name)


def _applicable(info: LoadInfo) -> list[str]:
    """Return the versions that can be applied. A server of an early release lists none, and applies the newest one, whichever is named."""
    if not info.versions:
        return [info.staged_code or info.code]
    return [info.code, *(version.code for version in info.versions)]


def _ended(name: str) -> NotFoundError:
    return NotFoundError(
        f"the load {name!r} doesn't have this version any more: a later one took its place, or it was discarded"
    )


def _unknown(metric_code: str, name: str) -> NotFoundError:
    return NotFoundError(f"the metric {metric_code!r} has no load {name!r:.80}")
