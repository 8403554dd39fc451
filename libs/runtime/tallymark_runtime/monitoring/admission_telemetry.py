"""The telemetry of a process's connections, on all of its ports."""

from __future__ import annotations

from typing import Final

from tallymark_runtime.admission.connections import Admission
from tallymark_runtime.monitoring.telemetry import Family, Scrape

CONNECTIONS: Final = Family("tallymark_admission_connections", "gauge", "Accepted connections on all ports.")
CONNECTIONS_MAX: Final = Family(
    "tallymark_admission_connections_max", "gauge", "Their limit, which depends on the limit of open files."
)
BUFFERS: Final = Family(
    "tallymark_admission_buffer_bytes", "gauge", "Bytes of unfinished requests and unread responses."
)
EVICTIONS: Final = Family(
    "tallymark_admission_evictions_total",
    "counter",
    "Connections and unfinished requests that were ended to make room. The kinds of caller are `key`, "
    "`token`, `anonymous`, "
    "`node`, and `open` where no key is required.",
    ("kind",),
)


def add_admission(admission: Admission, scrape: Scrape) -> None:
    """Add the series to a scrape."""
    scrape.add(CONNECTIONS, admission.connection_count)
    scrape.add(CONNECTIONS_MAX, admission.connection_limit.total)
    scrape.add(BUFFERS, admission.buffer_bytes)
    for kind, count in admission.evictions.items():
        scrape.add(EVICTIONS, count, kind.name.lower())
