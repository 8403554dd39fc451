"""Warns about account names that look like other names, because they contain a no-break space or a zero-width character.

Such names are loaded unchanged. Event ids are derived from the account name, and programs send names unchanged, so normalising a
name would make an already loaded file count twice.
"""

from __future__ import annotations

import re
import unicodedata
from collections.abc import Iterable
from typing import Final

# Joiners (U+200C, U+200D) are left out: Persian and Indic words are spelled with them.
_ZERO_WIDTH: Final = r"[\u00ad\u200b\u200e\u200f\u202a-\u202e\u2060\u2066-\u2069\ufeff]"
_HIDDEN = re.compile(rf"[^\S ]|  |{_ZERO_WIDTH}")
_WARNINGS_MAX: Final = 3


def confusable_names(accounts: Iterable[int | str]) -> set[str]:
    """Return the names with a character that a reader doesn't see, or takes for one space."""
    return {name for name in set(accounts) if isinstance(name, str) and _HIDDEN.search(name)}


def name_warnings(accounts: Iterable[int | str]) -> list[str]:
    """Return warnings about the confusable names among some accounts."""
    names = sorted(confusable_names(accounts))
    warnings = [_warning(name) for name in names[:_WARNINGS_MAX]]
    if len(names) > _WARNINGS_MAX:
        warnings.append(
            f"further accounts with such characters in their names: {len(names) - _WARNINGS_MAX:,}"
        )
    return warnings


def _warning(name: str) -> str:
    hidden = _HIDDEN.findall(name)[0]
    character = (
        "two spaces in a row"
        if hidden == "  "
        else f"a {unicodedata.name(hidden, 'space').lower()} (U+{ord(hidden):04X})"
    )
    visible = " ".join(re.sub(_ZERO_WIDTH, "", name).split())
    return (
        f"the account {name!r} has {character} in its name, so it is a different account from {visible!r}. If both are "
        "one customer, correct the name before the file's first load, or join the accounts afterwards (tallymark "
        "accounts join)"
    )
