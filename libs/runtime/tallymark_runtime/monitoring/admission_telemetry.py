"""The telemetry of a process's connections, on all of its ports."""

from __future__ import annotations

from typing import Final

from tallymark_runtime.admission.connections import Admission
from tallymark_runtime.monitoring.telemetry import Scrape, counter, gauge

CONNECTIONS: Final = gauge("tallymark_admission_connections", "Accepted connections on all ports.")
CONNECTIONS_MAX: Final = gauge(
    "tallymark_admission_connections_max", "Their limit, which depends on the limit of open files."
)
BUFFERS: Final = gauge(
    "tallymark_admission_buffer_bytes", "Bytes of unfinished requests and unread responses."
)
EVICTIONS: Final = counter(
    "tallymark_admission_evictions_total",
    "Connections and unfinished requests that were ended to make room. The kinds of caller are `key`, "
    "`token`, `anonymous`, `node`, and `open` where no key is required.",
    "kind",
)


def add_admission(admission: Admission, scrape: Scrape) -> None:
    """Add the series to a scrape."""
    scrape.add(CONNECTIONS, admission.connection_count)
    scrape.add(CONNECTIONS_MAX, admission.connection_limit.total)
    scrape.add(BUFFERS, admission.buffer_bytes)
    for kind, count in admission.evictions.items():
        scrape.add(EVICTIONS, count, kind.name.lower())
