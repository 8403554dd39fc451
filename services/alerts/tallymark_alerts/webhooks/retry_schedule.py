"""The retry schedule of webhooks: when a delivery is retried, and when it is abandoned. Pure.

An attempt ends in an `Outcome`. 2xx means delivered. 410 means that the endpoint is permanently gone, and
pauses the webhook. After any other outcome the delivery is retried. The delay starts at `first_ns` (the
setting `webhook_retry_s`), doubles with each attempt up to `most_ns`, and gets up to 20% of jitter added.
Retries continue until `total_ns` have passed since the first attempt. The last attempt is made at the very
end of that time; if it fails too, the delivery becomes a dead letter.

The Standard Webhooks specification ("Delivery success and failure") asks senders to throttle after 429, 502
and 504, and to honour `Retry-After`. 503 is treated the same way, because RFC 9110 (section 15.6.4) defines
it as an overload. `Throttle` decides how long the endpoint gets no messages after such a response. Any other
response with `Retry-After` delays only its own message.
"""

from __future__ import annotations

import datetime as dt
import email.utils
import enum
import random

import msgspec

from tallymark_protocol import limits

SECOND = 1_000_000_000
ERROR_CHARACTERS_MAX = 200  # longer errors are cut
_JITTER = 0.2
_GONE = 410
_THROTTLING = frozenset({429, 502, 503, 504})
RETRY_AFTER_NS_MAX = 4 * 3_600 * SECOND  # as long as the longest wait between two attempts
_RETRY_AFTER_CHARACTERS_MAX = 64
# After a throttling answer without `Retry-After`; doubled with each one in a row ...
_PAUSE_FIRST_NS = 1 * SECOND
_PAUSE_MOST_NS = 60 * SECOND  # ... up to this


class OutcomeKind(enum.StrEnum):
    """The kinds of outcome."""

    DELIVERED = "delivered"
    GONE = "gone"  # 410
    STATUS = "status"  # any other status but 2xx
    TIMEOUT = "timeout"
    CONNECTION = "connection"  # refused, reset, TLS, DNS, no HTTP
    ADDRESS = "address"  # the host has an address that isn't public
    MISSING = "missing"  # the alert is no longer in its store, so nothing was sent


class Outcome(msgspec.Struct, frozen=True):
    """The outcome of an attempt."""

    kind: OutcomeKind
    error: str = ""  # a sentence; "" if the message was delivered
    is_throttling: bool = False  # the endpoint is overloaded and should get fewer messages
    retry_after: str = ""  # the answer's header, as it came; "" without one

    @property
    def is_delivered(self) -> bool:
        """Whether the endpoint has the message."""
        return self.kind is OutcomeKind.DELIVERED

    @property
    def is_gone(self) -> bool:
        """Whether the endpoint is gone for good."""
        return self.kind is OutcomeKind.GONE


def outcome_of_status(status: int, retry_after: str = "") -> Outcome:
    """Return the outcome for an HTTP status, with the answer's `Retry-After`."""
    if 200 <= status < 300:
        return Outcome(OutcomeKind.DELIVERED)
    if status == _GONE:
        return Outcome(OutcomeKind.GONE, "the endpoint answered 410 Gone")
    if 300 <= status < 400:
        error = f"the endpoint answered {status}, and redirects are not followed"
        return Outcome(OutcomeKind.STATUS, error, retry_after=retry_after[: _RETRY_AFTER_CHARACTERS_MAX + 1])
    return Outcome(
        OutcomeKind.STATUS,
        f"the endpoint answered {status}",
        is_throttling=status in _THROTTLING,
        retry_after=retry_after[: _RETRY_AFTER_CHARACTERS_MAX + 1],
    )


def failure(kind: OutcomeKind, error: str) -> Outcome:
    """Return the outcome of an attempt without an answer. A long error is cut."""
    return Outcome(kind, error[:ERROR_CHARACTERS_MAX])


def retry_after_ns(value: str, now_ns: int) -> int:
    """Return how long a `Retry-After` header asks to wait: seconds or an HTTP date (RFC 9110, 10.2.3).

    The wait is at most `RETRY_AFTER_NS_MAX`; 0 for a header that is absent, malformed or about the past.
    """
    value = value.strip()
    if not value or len(value) > _RETRY_AFTER_CHARACTERS_MAX:
        return 0
    if value.isascii() and value.isdigit():
        return min(int(value) * SECOND, RETRY_AFTER_NS_MAX)
    try:
        at = email.utils.parsedate_to_datetime(value)
    except ValueError, OverflowError:
        return 0
    if at.tzinfo is None:
        at = at.replace(tzinfo=dt.UTC)  # two of the three forms of an HTTP date have no zone, but all are UTC
    return min(max(int(at.timestamp()) * SECOND - now_ns, 0), RETRY_AFTER_NS_MAX)


class Throttle:
    """How long an overloaded endpoint gets no messages, and whether it gets one at a time afterwards.

    The coordinator doesn't store it: a new owner learns it from the first answer.

    Attributes:
        until_ns: nothing is sent before this time.
        is_on: whether no message was delivered since the last throttling answer. Then one message at a time
            is enough to try.
    """

    __slots__ = ("_in_a_row", "_noted_ns", "until_ns")

    def __init__(self) -> None:
        self.until_ns = 0
        self._in_a_row = 0  # throttling answers in a row; simultaneous messages count as one
        self._noted_ns = 0  # the time of the last throttling answer

    @property
    def is_on(self) -> bool:
        """Whether one message at a time is sent."""
        return self._in_a_row > 0

    def slow_down(self, *, began_ns: int, now_ns: int, wait_ns: int) -> None:
        """Note a throttling response to an attempt begun at `began_ns`. It asked for `wait_ns` (0: none)."""
        if began_ns >= self._noted_ns:
            self._in_a_row += 1
        self._noted_ns = now_ns
        pause_ns = wait_ns or min(_PAUSE_FIRST_NS << min(self._in_a_row - 1, 32), _PAUSE_MOST_NS)
        self.until_ns = max(self.until_ns, now_ns + pause_ns)

    def delivered(self, began_ns: int) -> None:
        """Take a delivery. A message sent before the last throttling answer changes nothing."""
        if began_ns >= self._noted_ns:
            self.end()

    def end(self) -> None:
        """Send at the usual rate again."""
        self.until_ns = self._in_a_row = 0


class Schedule(msgspec.Struct, frozen=True):
    """The times of attempts, in nanoseconds."""

    first_ns: int = int(limits.WEBHOOK_RETRY_FIRST_S * SECOND)  # from the first attempt to the second
    most_ns: int = 4 * 3_600 * SECOND  # between two attempts, less jitter
    total_ns: int = limits.WEBHOOK_RETRY_NS_MAX  # from the first attempt to the last

    def next_attempt_ns(
        self, *, attempts: int, first_ns: int, now_ns: int, rng: random.Random, wait_ns: int = 0
    ) -> int | None:
        """Return the time of the next attempt after a failure; None if the delivery becomes a dead letter.

        Args:
            attempts: the number of attempts so far, 1 or more.
            first_ns: the time of the first attempt.
            now_ns: the time.
            rng: for the jitter.
            wait_ns: how long the endpoint asked to wait. This can delay even the last attempt.
        """
        assert attempts >= 1, "an attempt has failed"
        end_ns = first_ns + self.total_ns
        if now_ns >= end_ns:
            return None
        # The delay reaches `most_ns` long before the shift gets large.
        delay_ns = min(self.first_ns << min(attempts - 1, 62), self.most_ns)
        delay_ns += int(delay_ns * _JITTER * rng.random())
        return max(min(now_ns + delay_ns, end_ns), now_ns + wait_ns)

    def latest_ns(self, now_ns: int) -> int:
        """Return the latest time that a next attempt can have.

        A later time comes from a clock that was wrong.
        """
        return now_ns + int(self.most_ns * (1 + _JITTER))
