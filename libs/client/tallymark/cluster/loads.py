"""`client.loads`: staging a set of events, then applying it to a metric or reverting it as a whole."""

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
    """A staged version of a load."""

    code: str  # the metric code under which to send and query this version's events
    created_at: dt.datetime
    is_complete: bool  # False if its events are still being stored, or the upload was interrupted


class Load(msgspec.Struct, frozen=True, kw_only=True):
    """A named set of events that count for a metric together.

    To add events, pass `code` as the metric code to `ingest` or `ingest_columns`. A query with that code
    covers only this load.
    """

    name: str
    metric_code: str  # the metric that the load counts for
    state: LoadState
    # The code of the version that the call acted on. From `get` and `list`: the newest staged version, or
    # else the applied version.
    code: str
    is_replaced: bool  # whether a complete staged version is waiting to replace the applied version
    created_at: dt.datetime
    changed_at: dt.datetime | None  # when the load was last applied or reverted; None if never
    applied_code: str = ""  # the code of the most recently applied version; "" if none
    versions: list[LoadVersion] = []  # the staged versions, oldest first


class AsyncLoads:
    """Bulk loads that are applied and reverted as a whole: `client.loads`.

    A load's events are durable immediately, but count only between `apply` and `revert`. Both calls are fast,
    regardless of the number of events. Every call is safe to retry, takes `timeout`, in seconds, and raises
    `UnavailableError` if the service doesn't respond in time.

    Several programs can stage versions of the same load without interfering with each other. A request that
    arrives after its caller timed out never overwrites a newer change.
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
        """Create a load, or resume a load that is still staged, and return it.

        Send the events under its `code`.

        Args:
            metric_code: the metric that the events count for.
            name: the load's name, such as "aws-2026-11".
            replace: start a new version. The applied version keeps counting until the new version is applied.
                A load keeps its last eight staged versions.
            mark: as for `begin`; used only if the call starts a version.
            timeout: in seconds, including retries.

        Raises:
            AlreadyExistsError: the load was already applied, and `replace` is False.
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
        """Start a new version that can't be applied until `complete` is called, and return the load.

        Use this instead of `create` when a partial upload must never count.

        Args:
            metric_code: the metric that the events count for.
            name: the load's name.
            mark: 16 hexadecimal digits that end the version's code; "" picks random digits. A retry with the
                same mark returns the same version.
            timeout: in seconds, including retries.
        """
        check_load_name(name)
        code = version_code(metric_code, mark or self.new_mark())
        return _single(await self._call(LoadCreate(metric_code, name, True, code), LoadsResult, timeout))

    def new_mark(self) -> str:
        """Return a random `mark` for `begin`. Versions of several metrics may share a mark."""
        return f"{self._client._rng.getrandbits(64):0{MARK_DIGITS}x}"

    async def complete(
        self, metric_code: str, name: str, version: Load | str, *, timeout: float | None = None
    ) -> Load:
        """Declare a version complete so that it can be applied, and return the load.

        Also resumes a version to add events.

        Raises:
            NotFoundError: a later version replaced this version, or it was discarded.
        """
        code = _code(version)
        load = _single(await self._call(LoadCreate(metric_code, name, False, code), LoadsResult, timeout))
        if load.code != code:  # a server of an early release, which knows only the newest version
            raise _ended(name)
        return load

    async def apply(
        self, metric_code: str, name: str, version: Load | str | None = None, *, timeout: float | None = None
    ) -> Load:
        """Make a version of a load count, replacing any earlier version, and return the load.

        Every total includes the load when the call returns. An event whose id the metric already has then
        counts twice: use `repeats` to find such events first.

        Args:
            metric_code: the load's metric.
            name: the load's name.
            version: the version to apply, or its code. None selects the version that this client last started
                with `create` and has not applied yet, or else the newest complete version.
            timeout: in seconds, including retries.

        Raises:
            NotFoundError: the metric has no such load, or a later version replaced this version.
            InvalidRequestError: the version is incomplete, or has events in sealed periods.
        """
        wanted = self._begun.get((metric_code, name), "") if version is None else _code(version)
        order = self._client._next_order()

        async def attempt(ask: Ask) -> Load:
            nonlocal wanted
            info = await _read(ask, metric_code, name)
            wanted = wanted or info.staged_code or info.code
            if wanted not in _applicable(info):
                raise _ended(name)
            found = _single(
                await ask(LoadApply(metric_code, name, wanted, info.changed_at_ns, order), LoadsResult)
            )
            if found.applied_code != wanted:
                raise UnavailableError(
                    f"a server of an older release applied another version of the load {name!r}: finish the "
                    "upgrade, and apply "
                    "this version again",
                    retriable=False,
                )
            return found

        load = await change(self._client, attempt, timeout)
        self._forget(metric_code, name, wanted)
        return load

    async def repeats(
        self, metric_code: str, name: str, version: Load | str | None = None, *, timeout: float | None = None
    ) -> LoadRepeats:
        """Find the events of a load whose ids the metric already has.

        For example, the file may also have been ingested directly.

        The service remembers an id for 35 days after it last arrived. The call reads all events of `version`,
        by default the newest version.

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
        """Remove a load from the totals, except in sealed periods, and return it.

        `apply` makes it count again.

        Raises:
            NotFoundError: the metric has no such load, or another version was applied during the call.
            InvalidRequestError: the load was never applied.
        """
        version, order = "", self._client._next_order()

        async def attempt(ask: Ask) -> Load:
            nonlocal version
            info = await _read(ask, metric_code, name)
            version = version or info.code
            return _single(
                await ask(LoadRevert(metric_code, name, version, info.changed_at_ns, order), LoadsResult)
            )

        return await change(self._client, attempt, timeout)

    async def discard(
        self, metric_code: str, name: str, version: Load | str | None = None, *, timeout: float | None = None
    ) -> None:
        """Discard a version of a load and all earlier versions, except the version that currently counts.

        Args:
            metric_code: the load's metric.
            name: the load's name.
            version: the newest version to discard, or its code. None selects the version that this client
                last started with `create`, or else the newest version.
            timeout: in seconds, including retries.

        Raises:
            NotFoundError: the metric has no such load.
            InvalidRequestError: the load is applied and has no staged version: revert it first.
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
        """Return a load by name.

        Raises:
            NotFoundError: the metric has no such load.
        """
        for load in await self.list(metric_code, timeout=timeout):
            if load.name == name:
                return load
        raise _unknown(metric_code, name)

    async def list(self, metric_code: str, *, timeout: float | None = None) -> list[Load]:
        """Return a metric's loads, oldest first."""
        found = await self._call(LoadList(metric_code), LoadsResult, timeout)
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
    """Return the versions that can be applied.

    A server of an early release lists none, and applies the newest one, whichever is named.
    """
    if not info.versions:
        return [info.staged_code or info.code]
    return [info.code, *(version.code for version in info.versions)]


def _ended(name: str) -> NotFoundError:
    return NotFoundError(
        f"the load {name!r} doesn't have this version any more: a later one took its place, or it was "
        "discarded"
    )


def _unknown(metric_code: str, name: str) -> NotFoundError:
    return NotFoundError(f"the metric {metric_code!r} has no load {name!r:.80}")
