"""Warns about account names that look like other names, or like no name at all.

A name may contain a no-break space or a zero-width character, or differ from another name only in case, or in
Unicode normalisation, as full-width letters do.

Such names are loaded unchanged. Event ids are derived from the account name, and programs send names
unchanged, so normalising a name would make an already loaded file count twice.
"""

from __future__ import annotations

import re
import unicodedata
from collections.abc import Iterable
from typing import Final

# Joiners (U+200C, U+200D) are left out: Persian and Indic words are spelled with them.
_ZERO_WIDTH: Final = r"[\u00ad\u200b\u200e\u200f\u202a-\u202e\u2060\u2066-\u2069\ufeff]"
_HIDDEN = re.compile(rf"[^\S ]|  |{_ZERO_WIDTH}")
_COMMENT = re.compile(r"(?:#|//)\s*")  # at the start of a row that somebody has commented out
_NO_ACCOUNT: Final = frozenset({"None", "nil", "undefined"})  # as Python, Go and JavaScript print nothing
_WARNINGS_MAX: Final = 3  # of each kind
_ADVICE: Final = (
    "If both are one customer, correct the name before the file's first load, or join the accounts "
    "afterwards (tallymark accounts join)"
)


def confusable_names(accounts: Iterable[int | str]) -> set[str]:
    """Return the names with a character that a reader doesn't see, or takes for one space."""
    return {name for name in set(accounts) if isinstance(name, str) and _HIDDEN.search(name)}


def name_warnings(accounts: Iterable[int | str]) -> list[str]:
    """Return warnings about the names among some accounts that readers take for other names."""
    names = {name for name in accounts if isinstance(name, str)}
    confusable = confusable_names(names)
    by_folded: dict[str, list[str]] = {}
    for name in sorted(names - confusable):
        by_folded.setdefault(unicodedata.normalize("NFKC", name).casefold(), []).append(name)
    hidden = [_warning(name) for name in sorted(confusable)]
    cased = [_case_warning(*alike[:2]) for alike in by_folded.values() if len(alike) > 1]
    return [
        *_first(_doubts(names), "further names that may be no accounts"),
        *_first(hidden, "further accounts with such characters in their names"),
        *_first(cased, "further names that accounts have in different case"),
    ]


def _doubts(names: set[str]) -> list[str]:
    """Return warnings about names that may be no accounts. Channels such as `#sales` all begin with `#`."""
    marked = {name: match for name in names if (match := _COMMENT.match(name))}
    doubts = dict.fromkeys(names & _NO_ACCOUNT, "may stand for a missing account") | {
        name: "may be the start of a comment"
        for name, match in marked.items()
        if match[0].endswith(" ") or 2 * len(marked) <= len(names)
    }
    return [
        f"the name {name!r} {doubt}, but its rows count for an account with this name. To leave the rows "
        "out, load the file with a filter (--where)"
        for name, doubt in sorted(doubts.items())
    ]


def _first(warnings: list[str], others: str) -> list[str]:
    """Return the first warnings, and a line with the number of the others."""
    more = len(warnings) - _WARNINGS_MAX
    return [*warnings[:_WARNINGS_MAX], f"{others}: {more:,}"] if more > 0 else warnings


def _case_warning(name: str, other: str) -> str:
    how = "case" if name.casefold() == other.casefold() else "the form of their letters"
    return f"the names {name!r} and {other!r} differ only in {how}, and are different accounts. {_ADVICE}"


def _warning(name: str) -> str:
    hidden = _HIDDEN.findall(name)[0]
    character = (
        "two spaces in a row"
        if hidden == "  "
        else f"a {unicodedata.name(hidden, 'space').lower()} (U+{ord(hidden):04X})"
    )
    visible = " ".join(re.sub(_ZERO_WIDTH, "", name).split())
    return (
        f"the account {name!r} has {character} in its name, so it is a different account from {visible!r}. "
        f"{_ADVICE}"
    )
