"""Warns of a limit that only fills, before a call is refused."""

from __future__ import annotations

from collections.abc import Iterable
from typing import Final, NamedTuple

WARNING_FRACTION: Final = 0.8


class Filling(NamedTuple):
    """How much of a limit is used."""

    what: str  # a plural, such as "joined accounts"
    used: int
    most: int
    advice: str = ""


def warnings_of(fillings: Iterable[Filling]) -> list[str]:
    """Return a sentence for each limit that is nearly reached."""
    return [
        f"{what}: {used:,} of at most {most:,}" + (f"; {advice}" if advice else "")
        for what, used, most, advice in fillings
        if used >= WARNING_FRACTION * most > 0
    ]
