"""The cursors of pages that go through all partitions, account by account."""

from __future__ import annotations

import re
from typing import Final

from tallymark_protocol.errors import InvalidRequestError, UnavailableError
from tallymark_protocol.rules.joins import Joins
from tallymark_runtime.cluster.late_changes import changed

# A cursor has four numbers: the number of partitions, the version of the joins, the page's partition, and the
# account after which the page begins.
_CURSOR: Final = re.compile(r"(\d{1,6})\.(\d{1,19})\.(\d{1,6})\.(-1|\d{1,20})")


def position_of(cursor: str, partition_count: int, joins: Joins) -> tuple[int, int]:
    """Return the partition of a page, and the account after which it begins."""
    if not cursor:
        return 0, -1
    match = _CURSOR.fullmatch(cursor)
    if match is None or int(match[3]) >= int(match[1]) or int(match[4]) >= 2**64:
        raise InvalidRequestError(f"{cursor!r:.80} is not a cursor of bills")
    count, version, partition, after = map(int, match.groups())
    if version > joins.version:
        raise UnavailableError("this query node has yet to learn of a join: call again")
    if (count, version) != (partition_count, joins.version):
        raise changed("the accounts", "were joined, separated or moved")
    return partition, after


def next_cursor(partition: int, after: int | None, partition_count: int, joins: Joins) -> str:
    """Return the cursor of the next page, or "" for none. `after` is None at the end of a partition."""
    position = (partition + 1, -1) if after is None else (partition, after)
    has_more = position[0] < partition_count
    return ".".join(map(str, (partition_count, joins.version, *position))) if has_more else ""
