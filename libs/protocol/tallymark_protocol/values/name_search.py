"""Searches the names of accounts by words, whatever their case and accents. Pure."""

from __future__ import annotations

import unicodedata
from collections.abc import Callable
from typing import Final

_WITHOUT_STROKE: Final = str.maketrans("øłđı", "oldi")


def name_test(search: str) -> Callable[[str], bool]:
    """Return a function that tells whether a name has each word of a search."""
    words = _plain(search).split()
    return lambda name: not words or all(map(_plain(name).__contains__, words))


def _plain(text: str) -> str:
    """Return a text in lower case, and without accents."""
    if text.isascii():
        return text.lower()
    letters = unicodedata.normalize("NFKD", text.casefold()).translate(_WITHOUT_STROKE)
    return "".join(letter for letter in letters if not unicodedata.combining(letter))
