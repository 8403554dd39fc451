"""Finding the event that a correction is about."""

import asyncio
from uuid import UUID

import pytest

from tallymark import InvalidRequestError, NotFoundError
from tallymark.answers.results import stored_event_of
from tallymark.history.finding import find
from tallymark_protocol.identifiers import encode_event_id
from tallymark_protocol.limits import DEDUP_WINDOW_NS
from tallymark_protocol.messages import EventRecord


def stored(offset, event_id, *, at=0, load=""):
    return EventRecord(7, "m", 1, at, at, 0, {}, encode_event_id(event_id), 3, offset, load=load)


class Events:
    """A client of an older server, which lists all events."""

    def __init__(self, *events):
        self._records = events

    async def _number_of(self, account, _timeout):
        return account

    async def _events(self, *_):
        for record in self._records:
            yield stored_event_of(record)


def found(events, **named):
    return asyncio.run(
        find(Events(*events), 7, "m", **{"id": None, "place": None, **named}, timeout=None)
    ).offset


def test_an_id_that_came_again_names_no_event():
    """Ids are remembered for some weeks. An event's place names it for ever."""
    events = [stored(1, "a"), stored(5, "b"), stored(9, "a", at=2 * DEDUP_WINDOW_NS)]
    with pytest.raises(InvalidRequestError, match="name one by its place, 3:1 or 3:9"):
        found(events, id="a")
    assert found(events, id="b") == 5
    assert found(events, place=(3, 9)) == 9
    with pytest.raises(NotFoundError, match="no stored event"):
        found(events, id="c")


def test_an_event_beside_a_load_is_meant():
    """The load has its own events, which are corrected with it."""
    events = [stored(1, "a", load="bill"), stored(2, "a"), stored(3, "b", load="bill")]
    assert found(events, id="a") == 2
    with pytest.raises(InvalidRequestError, match="belongs to the load 'bill'"):
        found(events, id="b")


def test_an_id_is_known_as_it_is_shown():
    """A number as its digits, and bytes as hexadecimal ones. The very same id comes first."""
    uuid = UUID(int=7)
    events = [
        stored(1, 7),
        stored(2, b"\x0a"),
        stored(3, "7"),
        stored(4, 8),
        stored(5, uuid),
        stored(6, "0a"),
    ]
    assert [found(events, id=one) for one in ("7", 7, b"\x0a", "8", str(uuid), "0a")] == [3, 1, 2, 4, 5, 6]
    with pytest.raises(InvalidRequestError, match="name one by its place, 3:4 or 3:9"):
        found([*events, stored(9, 8)], id="8")
