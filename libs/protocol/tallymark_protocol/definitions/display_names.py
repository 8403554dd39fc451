"""Validation of the display names of metrics, features and caps, and their removal for older clients.

Pure.
"""

from __future__ import annotations

import unicodedata
from collections.abc import Sequence
from typing import Final

from msgspec.structs import replace

from tallymark_protocol import limits
from tallymark_protocol.errors import ErrorCode, InvalidRequestError
from tallymark_protocol.model import Cap

_UNFIT: Final = frozenset({"Cc", "Cs", "Zl", "Zp"})  # control characters, surrogates and line breaks


def check_display_name(name: str, owner: str) -> None:
    """Check that a display name is one short line of text. Raises InvalidRequestError."""
    if problem := problem_of(name):
        raise InvalidRequestError(f"the name of {owner} {problem}", code=ErrorCode.INVALID_SCHEMA)


def problem_of(name: str) -> str | None:
    """Return why a text isn't fit for display, as the end of a sentence; None if it is fit."""
    most = limits.DISPLAY_NAME_CHARACTERS_MAX
    if len(name) > most:
        return f"has {len(name):,} characters, more than {most}"
    if any(unicodedata.category(one) in _UNFIT for one in name):
        return "must be one line of text, without control characters"
    return "has only spaces" if name.isspace() else None


def fit_for_display(text: str) -> str:
    """Return any text as one short line."""
    line = "".join(" " if unicodedata.category(one) in _UNFIT else one for one in text)
    return line.strip()[: limits.DISPLAY_NAME_CHARACTERS_MAX]


def caps_named_as(caps: Sequence[Cap], others: Sequence[Cap]) -> list[Cap]:
    """Return `caps`, each with the name of the cap in `others` that has its code, or else without a name."""
    names = {cap.code: cap.name for cap in others}
    return [replace(cap, name=names.get(cap.code, "")) for cap in caps]
