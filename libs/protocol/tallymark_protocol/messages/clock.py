"""Messages about a server's test clock (ADR 46)."""

from __future__ import annotations

from tallymark_protocol.messages.base import Message
from tallymark_protocol.messages.calls import Call, Callers, CallOrder, Change, KeyPrefix, Rule
from tallymark_protocol.permissions import Right


class ClockAdvance(Call, frozen=True, tag="clock_advance"):
    """Move the test clock forward.

    The answer is a ClockTime, and comes when everything that was due has happened.
    """

    order: CallOrder
    months: int = 0  # calendar months in UTC; they count first
    by_ns: int = 0
    to_ns: int | None = None  # in place of the two fields above

    rule = Rule(Right.ADMIN)

    def _change(self) -> Change:
        return Change(KeyPrefix.TEST_CLOCK, order=self.order)


class ClockWatch(Call, frozen=True, tag="clock_watch"):
    """Acknowledge an announcement of the test clock's time, and wait for the next one.

    The answer is a ClockTime.
    """

    seen: int = 0  # `ClockTime.announcement`; 0: answer at once

    rule = Callers.AUTHENTICATED


class ClockTime(Message, frozen=True):
    """The time of the test clock."""

    now_ns: int
    announcement: int = 0  # counts the announcements of the server's process
    waited_ns: int = 0  # for how long the server has held the call
