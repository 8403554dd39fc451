"""Manages the load codes under which a file's events are stored, one for each of the file's metrics.

The versions that one file creates share a marker. A file that replaces a load uses the marker to find the
previous file's metrics, and creates an empty version for each of them that it has no rows for. Loads from
other files may have the same name, and are left alone.
"""

from __future__ import annotations

import asyncio
from collections.abc import Container, Iterable
from typing import TYPE_CHECKING, Any

from tallymark_protocol.definitions.loads import FILE_MARK, MARK_DIGITS, LoadState, version_code
from tallymark_protocol.errors import AlreadyExistsError, InvalidRequestError, NotFoundError, Reason

if TYPE_CHECKING:
    from tallymark import AsyncClient, Load


class LoadCodes:
    """Begins a load of one name with the first event of each metric.

    Args:
        client: a connected client.
        name: the loads' name.
        replaces: whether new versions of these loads begin. Nobody applies them before `complete`.
        adds: whether events go into a load that was applied already, and count with it at once.
        marker: of the new versions; or, without `replaces`, of those that the events go into. "": random, or
            the newest versions.
        covered: the metrics whose loads the caller may replace; None: all that the client shows.
        metric: the metric that the caller names; "": the file names its metrics.

    Attributes:
        codes: by metric the code of its load's version.
        applied: the metrics whose version was applied already.
        reverted: the metrics whose version was reverted.
        emptied: the metrics that the former file had, and that this one has no rows for.
        unsure: further metrics with a load of this name, which the former file may have made.
    """

    def __init__(
        self,
        client: AsyncClient,
        name: str,
        *,
        replaces: bool,
        adds: bool = False,
        marker: str = "",
        covered: Container[str] | None = None,
        metric: str = "",
    ) -> None:
        self._client = client
        self._metric = metric
        self._name = name
        self._replaces = replaces
        self._adds = adds
        # Of the versions with which loads begin.
        self._first_marker = FILE_MARK + client.loads.new_mark()[len(FILE_MARK) :]
        self._marker = marker or (self._first_marker if replaces else "")
        self._covered = covered
        self._opening = asyncio.Lock()  # several requests of one file must not begin a version each
        self._begun: dict[str, str] = {}  # by metric the version that `complete` is about
        self.codes: dict[str, str] = {}
        self.applied: set[str] = set()
        self.reverted: set[str] = set()
        self.emptied: list[str] = []
        self.unsure: list[str] = []

    async def code_of(self, metric: str) -> str:
        """Return the code with which a metric's events are sent.

        Raises:
            AlreadyExistsError: the load was applied already, and the events neither replace it nor are added.
            NotFoundError: the version that the events belong to has ended.
        """
        async with self._opening:
            if metric not in self.codes:
                load = await self._open(metric)
                if load.code == load.applied_code:
                    (self.applied if load.state is LoadState.APPLIED else self.reverted).add(metric)
                self.codes[metric] = load.code
        return self.codes[metric]

    async def _open(self, metric: str) -> Load:
        loads = self._client.loads
        if self._replaces:
            return await self._begin(metric)
        if self._marker:
            try:
                return await loads.complete(metric, self._name, version_code(metric, self._marker))
            except NotFoundError as error:
                if all(load.name != self._name for load in await loads.list(metric)):
                    return await self._begin(metric)  # all rows of the metric were rejected, and are here
                raise NotFoundError(
                    f"{error.message}: load the whole file again, with these rows corrected"
                ) from error
        try:
            return await loads.create(metric, self._name, mark=self._first_marker)
        except AlreadyExistsError:
            if not self._adds:
                raise
            return await loads.get(metric, self._name)

    async def _begin(self, metric: str) -> Load:
        load = await self._client.loads.begin(metric, self._name, mark=self._marker)
        self._begun[metric] = load.code
        return load

    async def complete(self, metrics: Iterable[str] = (), *, rejected: int = 0) -> None:
        """Say that the file is stored to its end, so that its versions can be applied.

        Args:
            metrics: those that the file is about. They get a version, too, if all their rows were refused, or
                the file has none.
            rejected: the number of refused rows.

        Raises:
            NotFoundError: a version has ended meanwhile.
            InvalidRequestError: a file without any row replaces loads, and nothing says which.
        """
        if self._replaces:
            for metric in metrics if rejected or not self.codes else ():
                await self.code_of(metric)
            await self._empty_others()
        for metric, code in self._begun.items():
            await self._client.loads.complete(metric, self._name, code)

    async def _empty_others(self) -> None:
        """Begin an empty version for each metric that the former file had and this file has no rows for."""
        present = await self._present()
        former = {
            code
            for metric, load in present.items()
            for code in _codes_of(load)
            if metric in self.codes and code != self.codes[metric]
        }
        others = {metric: _codes_of(load)[-1] for metric, load in present.items() if metric not in self.codes}
        if not self.codes:  # the file has no row, and names no metric
            former = {*others.values()}
            if len({*map(_marker_of, former)}) > 1:
                raise InvalidRequestError(
                    f"the file has no rows, and the loads {self._name!r} of {', '.join(others):.200} come "
                    "from several files: say which metric's load to replace (--metric)"
                )
        markers = {*map(_marker_of, former)}
        for metric, code in others.items():
            if _marker_of(code) in markers:
                await self.code_of(metric)
                self.emptied.append(metric)
            elif (former and not any(_marker_of(one).startswith(FILE_MARK) for one in (code, *former))) or (
                not former and not self._metric
            ):
                self.unsure.append(metric)

    async def _present(self) -> dict[str, Load]:
        """Return by metric the loads of this name."""
        found: dict[str, Load] = {}
        for schema in await self._client.metrics.list():
            is_covered = self._covered is None or schema.code in self._covered
            if is_covered and not schema.aggregation.counts_distinct:
                for load in await self._client.loads.list(schema.code):
                    if load.name == self._name:
                        found[schema.code] = load
        return found


def _codes_of(load: Load) -> list[str]:
    """Return the codes of a load's versions, the newest one last."""
    return [*([load.applied_code] if load.applied_code else []), *(version.code for version in load.versions)]


def _marker_of(code: str) -> str:
    return code[-MARK_DIGITS:]


def check_kept(rejected: Iterable[Any]) -> None:
    """Raise NotFoundError if a receipt's `rejected` events show that the load's version has ended."""
    if any(item.reason == Reason.UNKNOWN_METRIC for item in rejected):
        raise NotFoundError(
            "the load doesn't have this version any more: a later version replaced it, or it was discarded"
        )
