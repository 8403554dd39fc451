"""The error that all alert readers raise for saved offsets that can't belong to this cluster."""

from __future__ import annotations

from tallymark_protocol.errors import InvalidRequestError


def offset_ahead(partition: int, position: int, end: int) -> InvalidRequestError:
    """Return the error for a position above `end`, the position that the partition's next alert will have."""
    return InvalidRequestError(
        f"since: offset {position} of partition {partition} is ahead of all its alerts, which end at {end}: "
        "it was saved with another cluster. Begin with since={} for all alerts, or without it for new ones"
    )
