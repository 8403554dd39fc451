"""Collects a process's telemetry for Prometheus, on demand at each scrape.

This module turns the instruments on hot paths (`instruments`, plain `int` attributes) into the text of a
scrape. Nothing is global: each process creates one `Telemetry` and adds a **source** for each role, a
function that reads the role's numbers into a `Scrape`. Roles in the same process share families, and each
series appears once in its family.

Each family is declared next to the source that fills it, as a `Family` constant in a module named
`telemetry`. Its description is both the HELP line of a scrape and the family's row in
docs/reference/telemetry.md, which `make docs` generates.

Label values come from enums and from the cluster's own names (partition, node, kind, reason), never from
caller input. If a family still exceeds `SERIES_MAX`, its newest series are dropped and counted in
`tallymark_telemetry_dropped`.

If a source raises an exception, only that source is missing from the scrape. The error is logged, and counted
in `tallymark_telemetry_failures_total`.
"""

from __future__ import annotations

import asyncio
import itertools
import logging
from collections.abc import Callable, Generator, Iterable
from typing import Final, Literal, NamedTuple

from prometheus_client import CollectorRegistry, GCCollector, ProcessCollector
from prometheus_client.exposition import CONTENT_TYPE_PLAIN_0_0_4, generate_latest
from prometheus_client.metrics_core import Metric
from prometheus_client.registry import Collector

from tallymark_framing.turns import at_once, in_steps
from tallymark_protocol.errors import ErrorCode, Reason
from tallymark_runtime.monitoring.instruments import Histogram
from tallymark_runtime.system.clock import Clock

_log = logging.getLogger(__name__)

CONTENT_TYPE: Final = CONTENT_TYPE_PLAIN_0_0_4
SERIES_MAX: Final = 4_096  # of one family; a histogram's counts once
TEXT_AGE_NS_MAX: Final = 100_000_000  # scrapes that come faster get the last scrape's text again
_SAMPLES_PER_STEP: Final = 100  # lines of the text
NS: Final = 1e-9  # scale of instruments that count nanoseconds


class Family(NamedTuple):
    """A family of series: declared once, filled by sources."""

    name: str  # with the prefix, without a histogram's suffixes; a counter's ends in _total
    kind: Literal["counter", "gauge", "histogram", "unknown"]  # unknown: an old name of another family
    documentation: str  # one short sentence
    labels: tuple[str, ...] = ()
    scale: float = 1.0  # numbers times this are in the unit of the name


def counter(name: str, documentation: str, *labels: str, scale: float = 1.0) -> Family:
    """Declare a family of counters."""
    return Family(name, "counter", documentation, labels, scale)


def gauge(name: str, documentation: str, *labels: str, scale: float = 1.0) -> Family:
    """Declare a family of gauges."""
    return Family(name, "gauge", documentation, labels, scale)


def histogram(name: str, documentation: str, *labels: str) -> Family:
    """Declare a family of histograms of durations, which are observed in nanoseconds."""
    return Family(name, "histogram", documentation, labels, NS)


# The labels identify the node.
INFO: Final = gauge("tallymark_node_info", "Always 1.", "node", "role", "version")
# Series of families that have more than `SERIES_MAX`.
DROPPED: Final = gauge("tallymark_telemetry_dropped", "Series left out of this scrape.")
FAILURES: Final = counter(
    "tallymark_telemetry_failures_total", "Failures to collect a role's telemetry.", "source"
)


class Scrape:
    """The families as one scrape gathers them.

    Attributes:
        dropped: series that were left out, over a family's bound.
    """

    def __init__(self) -> None:
        self.dropped = 0
        self._metrics: dict[str, Metric] = {}
        self._series: dict[str, set[tuple[str, ...]]] = {}

    def add(self, family: Family, value: float, *labels: str) -> None:
        """Add one counter's or gauge's series; `labels` are the values of the family's labels, in order.

        An existing series stays as it is: two sources of one process may both add it.
        """
        assert family.kind != "histogram", "histograms are added by add_histogram"
        metric = self._family_for(family, labels)
        if metric is not None:
            values = dict(zip(family.labels, labels, strict=True))
            metric.add_sample(family.name, values, value * family.scale)

    def add_histogram(self, family: Family, observed: Histogram, *labels: str) -> None:
        """Add one histogram's series."""
        assert family.kind == "histogram", "others are added by add"
        metric = self._family_for(family, labels)
        if metric is None:
            return
        values = dict(zip(family.labels, labels, strict=True))
        counts = list(observed.counts)  # one copy, so that buckets and count agree
        total = observed.total
        bucket = family.name + "_bucket"
        for bound, cumulated in zip((*observed.bounds, None), itertools.accumulate(counts), strict=True):
            le = "+Inf" if bound is None else f"{bound * family.scale:.9g}"
            metric.add_sample(bucket, {**values, "le": le}, cumulated)
        metric.add_sample(family.name + "_sum", values, total * family.scale)
        metric.add_sample(family.name + "_count", values, sum(counts))

    def metrics(self) -> list[Metric]:
        """Return the gathered families, by name."""
        return [metric for _, metric in sorted(self._metrics.items())]

    def _family_for(self, family: Family, labels: tuple[str, ...]) -> Metric | None:
        """Return the family for a new series; None where the series exists, or the family is full."""
        metric = self._metrics.get(family.name)
        if metric is None:
            name = family.name.removesuffix("_total") if family.kind == "counter" else family.name
            metric = self._metrics[family.name] = Metric(name, family.documentation, family.kind)
            self._series[family.name] = set()
        series = self._series[family.name]
        if labels in series:
            return None
        if len(series) >= SERIES_MAX:
            self.dropped += 1
            return None
        series.add(labels)
        return metric


Source = Callable[[Scrape], None]


class _Piece(Collector):
    """Some samples of a family, in the form that `generate_latest` takes."""

    def __init__(self, whole: Metric, first: int) -> None:
        self._metric = Metric(whole.name, whole.documentation, whole.type)
        self._metric.samples = whole.samples[first : first + _SAMPLES_PER_STEP]

    def collect(self) -> Iterable[Metric]:
        return [self._metric]


class Telemetry:
    """The telemetry of one process. Use it on one event loop.

    Args:
        clock: measures the age of the last text.
        node_id: this node's name.
        version: of this software.
    """

    def __init__(self, clock: Clock, *, node_id: str, version: str) -> None:
        self._clock = clock
        self._node_id = node_id
        self._version = version
        self._sources: dict[str, Source] = {}
        self._failures: dict[str, int] = {}
        self._text = b""  # of the last scrape
        self._text_ns = 0  # when its rendering began
        self._rendering = asyncio.Lock()
        self._registry = CollectorRegistry(auto_describe=False)  # of the library's own families
        ProcessCollector(registry=self._registry)
        GCCollector(registry=self._registry)

    def add(self, role: str, source: Source) -> None:
        """Read `source` with every scrape from now on, under the name of a role (or of another part)."""
        assert role not in self._sources, "each source is added once"
        self._sources[role] = source

    def remove(self, role: str) -> None:
        """Remove a source whose role is about to end."""
        self._sources.pop(role, None)

    def _collect(self) -> Generator[None, None, list[Metric]]:
        """Read all sources, each in one step, so that its numbers agree."""
        scrape = Scrape()
        for role in list(self._sources):
            yield
            if (source := self._sources.get(role)) is None:
                continue
            scrape.add(INFO, 1, self._node_id, role, self._version)
            try:
                source(scrape)
            except Exception:
                # The other sources' numbers help to find the cause.
                _log.exception("the telemetry of %s could not be read", role)
                self._failures[role] = self._failures.get(role, 0) + 1
        for role in self._sources:
            scrape.add(FAILURES, self._failures.get(role, 0), role)
        scrape.add(DROPPED, scrape.dropped)
        return scrape.metrics()

    def _render_steps(self) -> Generator[None, None, bytes]:
        pieces = []
        for metric in (yield from self._collect()):
            for first in range(0, len(metric.samples), _SAMPLES_PER_STEP):
                yield
                piece = generate_latest(_Piece(metric, first))
                pieces.append(piece.split(b"\n", 2)[2] if first else piece)  # HELP and TYPE appear once
        yield
        return b"".join([*pieces, generate_latest(self._registry)])

    def render(self) -> bytes:
        """Read all sources and return the text of a scrape, without yielding to the event loop."""
        return at_once(self._render_steps())

    async def text(self) -> bytes:
        """Return the text of a scrape, at most `TEXT_AGE_NS_MAX` old: faster scrapes cost nothing."""
        asked_ns = self._clock.monotonic_ns()
        async with self._rendering:
            if not self._text or asked_ns - self._text_ns > TEXT_AGE_NS_MAX:
                began_ns = self._clock.monotonic_ns()
                self._text, self._text_ns = await in_steps(self._render_steps()), began_ns
            return self._text


_CODE_NAMES: Final = {int(code): code.name.lower() for code in ErrorCode}
_REASON_NAMES: Final = {
    int(reason): reason.name.lower() for reason in Reason if reason is not Reason.ACCEPTED
}


def add_codes(scrape: Scrape, family: Family, counts: dict[int, int], *labels: str) -> None:
    """Add a counter by error code, the family's last label. Unknown codes count as "other"."""
    _add_named(scrape, family, counts, _CODE_NAMES, labels)


def add_outcomes(scrape: Scrape, family: Family, stored: int, others: dict[int, int]) -> None:
    """Add a counter by events' outcome, the family's only label: "stored", or the name of a `Reason`.

    Outcomes that never came are added as 0: a rate doesn't see a counter's first step if that step makes the
    series.
    """
    scrape.add(family, stored, "stored")
    _add_named(scrape, family, dict.fromkeys(_REASON_NAMES, 0) | others, _REASON_NAMES, ())


def _add_named(
    scrape: Scrape, family: Family, counts: dict[int, int], names: dict[int, str], labels: tuple[str, ...]
) -> None:
    named: dict[str, int] = {}
    for number, count in counts.items():
        name = names.get(number, "other")
        named[name] = named.get(name, 0) + count
    for name, count in sorted(named.items()):
        scrape.add(family, count, *labels, name)
