"""Looks paths up in the outline of a request or a response. Pure.

Providers accept `max_tokens`, `maxTokens` and `MAX_TOKENS` alike, and so does a pattern here.
"""

from __future__ import annotations

import functools
import math
import re
from collections import defaultdict
from typing import Final, NamedTuple

from tallymark_protocol.limits import OUTLINE_NUMBER_MAX
from tallymark_protocol.messages import Outline, OutlineField

BYTES_PER_TOKEN: Final = 4  # in estimates
_TYPE: Final = re.compile(r"\[[^/]*")
_HUMP: Final = re.compile(r"(?<=[a-z0-9])(?=[A-Z])")


class Entry(NamedTuple):
    """A path of an outline."""

    path: str  # includes the types of its objects, in brackets
    field: OutlineField

    @property
    def key(self) -> str:
        """The path's last key."""
        return snake_case(self.path.rpartition("/")[2].partition("[")[0])

    @property
    def type(self) -> str:
        """The `type` of the objects at the path; "" if they have none."""
        return self.path.rpartition("/")[2].partition("[")[2].removesuffix("]").lower()


class Fields:
    """The fields of an outline. A pattern matches whole paths without their types, as `messages/content`."""

    def __init__(self, outline: Outline) -> None:
        self._entries = defaultdict[str, list[Entry]](list)
        for path, field in outline.fields.items():
            self._entries[_TYPE.sub("", path)[1:].replace("_", "").lower()].append(Entry(path, field))

    def at(self, pattern: str, within: str = "") -> list[Entry]:
        """Return the entries that match. The pattern `within` must also occur in the path with its types."""
        if not (paths := [*filter(_folded(pattern).fullmatch, self._entries)]):
            return []
        found = [entry for path in paths for entry in self._entries[path]]
        return [one for one in found if re.search(within, one.path)] if within else found

    def count(self, pattern: str, within: str = "") -> int:
        """Return the number of values."""
        return sum(one.field.count for one in self.at(pattern, within))

    def size(self, pattern: str, within: str = "") -> int:
        """Return the bytes of the values."""
        return sum(one.field.size for one in self.at(pattern, within))

    def names(self, pattern: str) -> list[str]:
        """Return the texts of a setting, with the latest one last."""
        return [name for one in self.at(pattern) for name in one.field.names]

    def number(self, pattern: str, within: str = "") -> int:
        """Return the sum of a setting's numbers, including numbers that are written as text."""
        fields = [one.field for one in self.at(pattern, within)]
        return sum(one.sum + one.count * max(map(whole, one.names), default=0) for one in fields)


@functools.cache  # patterns are constants
def _folded(pattern: str) -> re.Pattern[str]:
    return re.compile(pattern.replace("_", ""))


def whole(value: float | str) -> int:
    """Return a number, or its text, as a count, rounded up. Return 0 for a text that is no number."""
    try:
        return math.ceil(min(max(float(value), 0), OUTLINE_NUMBER_MAX))
    except ValueError:
        return 0


def snake_case(name: str) -> str:
    """Return `token_count` for `tokenCount`."""
    return _HUMP.sub("_", name).lower()


def tokens_in(text_bytes: int) -> int:
    """Return an estimate of the tokens in a text."""
    return -(-text_bytes // BYTES_PER_TOKEN)
