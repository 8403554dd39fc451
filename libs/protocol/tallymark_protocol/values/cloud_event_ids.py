"""Derives event ids for CloudEvents. Pure.

A CloudEvent is identified by `source` and `id` together, so the event id is a hash of both. The id is the
same whether a program sends the event or it is loaded from a file.
"""

from __future__ import annotations

import hashlib
from typing import Final

LAGO: Final = "lago"


def cloud_event_id(source: str, event_id: str) -> str:
    """Return the id of the usage that a CloudEvent is."""
    digest = hashlib.blake2b(digest_size=16, person=b"cloudevents")
    for text in (source, event_id):
        data = text.encode("utf-8", "surrogatepass")
        digest.update(len(data).to_bytes(8, "little") + data)
    return f"ce:{digest.hexdigest()}"


def lago_source(subscription: str) -> str:
    """Return the source of events that Lago's client has sent for a subscription."""
    return f"{LAGO}:{subscription}"


def is_of_lago(source: str) -> bool:
    """Return whether the source of a CloudEvent is one of `lago_source`."""
    return source.startswith(f"{LAGO}:")
