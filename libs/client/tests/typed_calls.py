"""The types of the blocking client, which `make check` looks at: mypy refuses an ignored error that is
none.
"""

from collections.abc import Iterator
from typing import assert_type

from tallymark import (
    AsyncReservation,
    BlockingAlertSubscription,
    Client,
    Event,
    MetricSchema,
    NamedAccount,
    Receipt,
    StoredEvent,
    Usage,
    Voided,
    current_month,
)


def right(client: Client) -> None:
    """Every kind of derived method has the types of the asynchronous one, without `await`."""
    assert_type(client.connect(timeout=1), Client)
    assert_type(client.ingest(Event(1, "m"), timeout=1.5), Receipt)
    assert_type(client.query("acme", "m", current_month(), consistency="stale"), Usage)
    assert_type(client.list_events(1, 0, 10, page_size=5), Iterator[StoredEvent])
    assert_type(client.list_voided(1, "m"), list[Voided])
    assert_type(client.metrics.get("m"), MetricSchema)
    assert_type(client.metrics.list(), list[MetricSchema])
    assert_type(client.accounts.list(prefix="a"), Iterator[NamedAccount])
    assert_type(client.alerts.subscribe(since={}), BlockingAlertSubscription)
    with client.reserve("acme", "exports", 5) as reservation:
        assert_type(reservation, AsyncReservation)


def wrong(client: Client) -> None:
    """A wrong type, name or number of arguments is an error."""
    client.ingest("event")  # type: ignore[arg-type]
    client.query(1, "m", current_month(), consistency="weak")  # type: ignore[arg-type]
    client.query(1, "m")  # type: ignore[call-arg]
    client.list_events(1, 0, 10, size=5)  # type: ignore[call-arg]
    client.metrics.get(7)  # type: ignore[arg-type]
    client.alerts.subscribe(buffer="large")  # type: ignore[arg-type]
    client.reserve("acme", 7, 5)  # type: ignore[arg-type]
    client.keys.no_such_method()  # type: ignore[attr-defined]
