"""Lets a computation over an account's phases or facts go on from where it was before the last change. Pure.

A change replaces only the end of such a list. A **bookmark** is the state of a computation after the first
items, so it holds for each later list that begins with these items. Bookmarks change no result: a plain list
has none, and its computations start at its first item.
"""

from __future__ import annotations

from collections.abc import Callable, Hashable, Iterable, Sequence
from typing import Any, NamedTuple


class Bookmark(NamedTuple):
    """The state of a computation after a list's first `length` items. Nothing may change the state."""

    length: int
    state: Any


class Bookmarked[Item](list[Item]):
    """A list with the bookmarks of its computations. Its items never change, though items may be appended.

    Attributes:
        bookmarks: by the key of each computation, in the order of their lengths.
    """

    def __init__(self, items: Iterable[Item] = ()) -> None:
        super().__init__(items)
        self.bookmarks: dict[Hashable, list[Bookmark]] = {}

    def add_bookmark(self, key: Hashable, new: Bookmark) -> None:
        """Add a bookmark, and thin out the others.

        No gap is longer than its distance from the list's end. A list has few bookmarks that way, and a
        change of its last items repeats the work for at most twice as many items.
        """
        earlier = [one for one in self.bookmarks.get(key, ()) if one.length < new.length]
        later = [one for one in self.bookmarks.get(key, ()) if one.length > new.length]
        kept = [new]
        while earlier:
            one, following = earlier.pop(), kept[-1].length
            if following - (earlier[-1].length if earlier else 0) > len(self) - following:
                kept.append(one)
        self.bookmarks[key] = kept[::-1] + later


def with_end[Item](items: Sequence[Item], length: int, end: Sequence[Item] = ()) -> Bookmarked[Item]:
    """Return a list of the first `length` items and of `end`, with the bookmarks that still hold."""
    found = Bookmarked(items)
    found[length:] = end
    for key, bookmarks in items.bookmarks.items() if isinstance(items, Bookmarked) else ():
        found.bookmarks[key] = [one for one in bookmarks if one.length <= length]
    return found


def resumed[Item, State](
    items: Sequence[Item],
    key: Hashable,
    first: State,
    advance: Callable[[State, int, int], State],
    *,
    length: int | None = None,
    holds: Callable[[State], bool] = lambda _: True,
) -> State:
    """Return the state of a computation after a list's first `length` items, by default after all of them.

    Args:
        items: a list, with or without bookmarks.
        key: tells the computation from all others that give other results for the same items.
        first: the state before the first item.
        advance: returns the state after the items `[start, end)`, and leaves the state before them unchanged.
        length: the number of items.
        holds: returns False for a bookmark's state if something that is neither in the items nor in the key
            has changed since.
    """
    end = len(items) if length is None else length
    if not isinstance(items, Bookmarked):
        return advance(first, 0, end)
    start, state = 0, first
    if last := next((one for one in reversed(items.bookmarks.get(key, ())) if one.length <= end), None):
        if holds(last.state):
            start, state = last
        else:
            del items.bookmarks[key]
    while start < end:
        # The next change may replace scheduled phases, so leave bookmarks before the end too.
        middle = (start + end + 1) // 2
        start, state = middle, advance(state, start, middle)
        items.add_bookmark(key, Bookmark(start, state))
    return state


def span_of[Item](
    items: Sequence[Item], key: Hashable, is_wanted: Callable[[Item], object], length: int | None = None
) -> range:
    """Return the indexes from the first wanted item to the last; empty, and at 0, if no item is wanted.

    `key` and `length` are as for `resumed`.
    """

    def advance(span: range, start: int, end: int) -> range:
        found = [at for at in range(start, end) if is_wanted(items[at])]
        return range(span.start if span else found[0], found[-1] + 1) if found else span

    return resumed(items, key, range(0), advance, length=length)
