"""The copy of a voided event that is subtracted from totals, and the metadata stored with the copy. Pure.

The copy is an event of a part, which is an internal metric. It has the voided event's properties, plus
properties whose names start with `tallymark.`.
"""

from __future__ import annotations

import re
from collections.abc import Mapping, Sequence
from typing import Final, NamedTuple

PLACE: Final = "tallymark.voids"  # the voided event's partition and offset
REASON: Final = "tallymark.reason"
STORED: Final = "tallymark.stored"  # when the voided event was stored, in nanoseconds since 1970
AMENDED: Final = "tallymark.amended"  # another event is stored in place of the voided one
# Begins the id of an event that is stored in place of an amended one; the place follows.
AMENDS: Final = "amends "
UNDECLARED: Final = "tallymark.undeclared."  # a value in place of one that wasn't declared, with a number
WAS: Final = "tallymark.was."  # has the value that wasn't declared, by the same number
# The prefix of the key of a property that caps took from the event's reservation.
RESERVED: Final = "tallymark.reserved."
_DERIVED_ID: Final = re.compile(r"(?:amends|again) [0-9]+:([0-9]{1,18})(?: by |$)")


class VoidedPlace(NamedTuple):
    """Where a voided event lies."""

    partition: int
    offset: int
    stored_ns: int  # -1: the copy doesn't say it


def id_of_copy(partition: int, offset: int) -> str:
    """Return the id of the copy that voids an event: there is one copy of each event."""
    return f"{partition}:{offset}"


def id_of_amended(partition: int, offset: int, correction: str = "") -> str:
    """Return the id of the event that `amend` or a named correction stores in place of an amended event."""
    return f"{AMENDS}{id_of_copy(partition, offset)}{correction and f' by {correction}'}"


def offset_in_id(event_id: str) -> int:
    """Return the offset of the event that an `id_of_amended` or `id_of_next` stands for; else -1."""
    found = _DERIVED_ID.match(event_id)
    return int(found[1]) if found else -1


def id_of_next(partition: int, offset: int) -> str:
    """Return the id under which new usage is stored that comes with the id of a voided event.

    The place is that of the event which came with the id, also where an amended event stood in its place when
    it was voided.
    """
    return f"again {id_of_copy(partition, offset)}"


def copy_properties(
    properties: Mapping[str, str],
    partition: int,
    offset: int,
    stored_ns: int,
    reason: str,
    undeclared: Sequence[str],
) -> dict[str, str]:
    """Return the properties of a copy.

    `undeclared` are the dimensions whose value was declared after the event came.
    """
    return {
        **properties,
        **{key: f"{UNDECLARED}{number}" for number, key in enumerate(undeclared)},
        **{f"{WAS}{number}": properties[key] for number, key in enumerate(undeclared)},
        PLACE: id_of_copy(partition, offset),
        STORED: str(stored_ns),
        REASON: reason,
    }


def voided_properties(copy: Mapping[str, str]) -> dict[str, str]:
    """Return the properties of the voided event, given those of its copy."""
    properties = {
        key: value
        for key, value in copy.items()
        if key not in {PLACE, STORED, REASON, AMENDED} and not key.startswith(RESERVED)
    }
    for key, value in [*properties.items()]:
        if value.startswith(UNDECLARED) and key in properties:
            properties[key] = properties.pop(WAS + value.removeprefix(UNDECLARED), value)
    return properties


def reserved_properties(copy: Mapping[str, str]) -> dict[str, str]:
    """Return the properties that caps took from a voided event's reservation, given those of its copy."""
    return {
        key.removeprefix(RESERVED): value
        for key, value in copy.items()
        if key.startswith(RESERVED) and key != RESERVED
    }


def voided_place(properties: Mapping[str, str]) -> VoidedPlace | None:
    """Return the place that a copy names; None where it names none."""
    partition, _, offset = properties.get(PLACE, "").partition(":")
    stored = properties.get(STORED, "")
    if not all(text.isascii() and text.isdecimal() and len(text) < 20 for text in (partition, offset)):
        return None
    is_known = stored.isascii() and stored.isdecimal() and len(stored) < 20
    return VoidedPlace(int(partition), int(offset), int(stored) if is_known else -1)
