"""Tracks one webhook's deliveries: which are due, and which changes must be persisted.

Pure; callers pass the time. An alert that was read is a **delivery** until the endpoint receives it, or until
it is abandoned and becomes a dead letter. A partition's position advances as soon as its alerts are read. The
persisted record (`unsaved`) therefore lists every unfinished delivery, including those in flight and those
never attempted. An instance that takes over from that record misses no alert, and resends the alerts that
were delivered after the record was written.

A new dead letter is `unsaved` until it is written. Until then the record still lists it as a pending
delivery, so a takeover in between retries it once more instead of losing it.

    take() ──> waiting ── due() ──> in flight ── finish() ──> delivered: forgotten
                  ^                     │  └──> abandoned: a dead letter, `unsaved` until `saved()`
                  └──── next attempt ───┘
    redeliver() of a dead letter ──> waiting, as a new delivery
"""

from __future__ import annotations

import heapq
import random
from collections.abc import Iterable

import msgspec

from tallymark_alerts.webhooks.coordinator_records import Letter, Pending, Place, Progress
from tallymark_alerts.webhooks.retry_schedule import Outcome, Schedule, Throttle, retry_after_ns
from tallymark_alerts.window import erased_alert
from tallymark_protocol.messages import AlertRecord, AlertsBatch

SAVE_LETTERS_MAX = 50  # letters in one write: a coordinator's transaction is bounded
# After a success has made all waiting deliveries due, the next one does so after this time.
_RECOVERY_NS = 60_000_000_000
_FAILURES_OF_OUTAGE = 3  # so many failures in a row, of any deliveries, mean that the endpoint itself fails


class Delivery(msgspec.Struct, eq=False):
    """An alert that the endpoint doesn't have yet."""

    place: Place  # the alert's place in the store
    alert: AlertRecord | None  # None after a takeover, until the alert has been read again
    next_ns: int  # the earliest time of the next attempt
    attempts: int = 0  # the number of failed attempts
    first_ns: int = 0  # the time of the first attempt; 0 before it
    is_under_way: bool = False  # whether an attempt is running

    def pending(self) -> Pending:
        """Return the delivery as the coordinator stores it."""
        return Pending(*self.place, self.attempts, self.first_ns, self.next_ns)


class Unsaved(msgspec.Struct, frozen=True):
    """The changes to write in one transaction. Tell `saved` afterwards."""

    version: int
    progress: Progress
    letters: dict[Place, Letter]


class Outbox:
    """One webhook's deliveries.

    Args:
        progress: the last written progress.
        schedule: the times of attempts.
        now_ns: the time.

    Attributes:
        positions: by partition, the position below which all alerts were read. Of a missing partition, no
            alert was read.
        paused: why no delivery is attempted, if the endpoint is gone or in a separate copy; else "".
        letters: the number of dead letters, those not written yet included.
        last_error: the error of the last attempt; else "".
        throttle: knows whether the endpoint has asked for fewer messages.
    """

    def __init__(self, progress: Progress, schedule: Schedule, now_ns: int) -> None:
        self.positions = dict(progress.positions)
        self.paused = progress.paused
        self.letters = progress.dead
        self.last_error = progress.last_error
        self.throttle = Throttle()
        self._schedule = schedule
        self._version = 0  # counts the changes that must be written
        self._saved_version = 0
        self._deliveries: dict[Place, Delivery] = {}
        self._unsaved: dict[Place, tuple[Letter, Delivery]] = {}
        # A heap; outdated entries stay until they come up.
        self._waiting: list[tuple[int, int, Delivery]] = []
        self._sequence = 0
        self._failures = 0  # in a row
        self._recovered_ns = 0  # when all waiting deliveries were made due the last time
        latest_ns = schedule.latest_ns(now_ns)
        for entry in progress.pending:
            self._add(
                Delivery(
                    (entry.partition, entry.position),
                    None,
                    attempts=entry.attempts,
                    # The times may come from a clock that was ahead. Don't wait for such a time, and don't
                    # try for longer because of it.
                    first_ns=min(entry.first_ns, now_ns),
                    next_ns=min(entry.next_ns, latest_ns),
                )
            )

    def accounts(self) -> list[int]:
        """Return the accounts of the alerts that are still to be delivered."""
        return [one.alert.account_id for one in self._deliveries.values() if one.alert is not None]

    def forget_name(self, account_id: int) -> None:
        """Take an account's name and texts out of the alerts that are still to be delivered."""
        for delivery in self._deliveries.values():
            if delivery.alert is not None and delivery.alert.account_id == account_id:
                delivery.alert = erased_alert(delivery.alert)

    @property
    def outstanding(self) -> int:
        """The number of unfinished deliveries."""
        return len(self._deliveries)

    @property
    def failed(self) -> int:
        """The number of deliveries that have failed and are tried again."""
        return sum(delivery.attempts > 0 for delivery in self._deliveries.values())

    @property
    def is_unsaved(self) -> bool:
        """Whether there are changes to write."""
        return self._version != self._saved_version

    # ------------------------------------------------------------ new alerts and requests

    def take(self, batch: AlertsBatch, now_ns: int) -> None:
        """Make deliveries of the alerts that were read from `positions` on."""
        for alert in batch.alerts:
            place = alert.partition, alert.position
            if alert.position < self.positions.get(alert.partition, 0) or place in self._deliveries:
                continue
            self._add(Delivery(place, alert, next_ns=now_ns))
        for partition, position in batch.next.items():
            if position > self.positions.get(partition, -1):
                self.positions[partition] = position
                self._version += 1

    def redeliver(self, places: Iterable[Place], letters: int, now_ns: int) -> None:
        """Try dead letters again as new deliveries.

        `letters` is the number of written letters that are left.
        """
        for place in places:
            self._unsaved.pop(place, None)  # the request shows that the letter was written
            delivery = self._deliveries.pop(place, None)
            alert = None if delivery is None else delivery.alert
            if delivery is not None and delivery.is_under_way:
                delivery.attempts = delivery.first_ns = 0
                self._deliveries[place] = delivery
                continue
            self._add(Delivery(place, alert, next_ns=now_ns))
        self.letters = letters + len(self._unsaved)
        self._version += 1

    def resume(self, now_ns: int) -> None:
        """Resume after the endpoint was gone, and make all waiting deliveries due now."""
        self.paused = ""
        self.throttle.end()
        self._bring_forward(now_ns)
        self._version += 1

    # ------------------------------------------------------------ attempts

    def due(self, now_ns: int, most: int) -> list[Delivery]:
        """Return up to `most` deliveries to try now. They are under way until `finish`."""
        found: list[Delivery] = []
        if now_ns < self.throttle.until_ns:
            return found
        while len(found) < most and self._waiting and self._waiting[0][0] <= now_ns:
            next_ns, _, delivery = heapq.heappop(self._waiting)
            if self._is_waiting(next_ns, delivery):
                delivery.is_under_way = True
                found.append(delivery)
        return found

    def next_ns(self) -> int | None:
        """Return when the next delivery is due; None if none waits."""
        while self._waiting and not self._is_waiting(self._waiting[0][0], self._waiting[0][2]):
            heapq.heappop(self._waiting)
        return max(self._waiting[0][0], self.throttle.until_ns) if self._waiting else None

    def put_back(self, delivery: Delivery, next_ns: int) -> None:
        """Take back a delivery whose attempt was not made. It is due again at `next_ns`."""
        delivery.is_under_way = False
        delivery.next_ns = next_ns
        self._wait(delivery)

    def drop(self, delivery: Delivery) -> None:
        """Forget a delivery whose attempt was not made, because its message is outdated."""
        del self._deliveries[delivery.place]
        self._version += 1

    def finish(
        self, delivery: Delivery, outcome: Outcome, *, began_ns: int, now_ns: int, rng: random.Random
    ) -> None:
        """Take the outcome of an attempt that began at `began_ns`."""
        assert delivery.is_under_way, "each attempt ends once"
        delivery.is_under_way = False
        self._version += 1
        if outcome.is_delivered:
            del self._deliveries[delivery.place]
            self.last_error = ""
            self.throttle.delivered(began_ns)
            if self._failures >= _FAILURES_OF_OUTAGE and now_ns - self._recovered_ns >= _RECOVERY_NS:
                self._recovered_ns = now_ns
                self._bring_forward(now_ns)
            self._failures = 0
            return
        self._failures += 1
        self.last_error = outcome.error
        if outcome.is_gone:
            self.paused = outcome.error
        wait_ns = retry_after_ns(outcome.retry_after, now_ns)
        if outcome.is_throttling:
            self.throttle.slow_down(began_ns=began_ns, now_ns=now_ns, wait_ns=wait_ns)
        delivery.attempts += 1
        delivery.first_ns = delivery.first_ns or began_ns
        next_ns = self._schedule.next_attempt_ns(
            attempts=delivery.attempts,
            first_ns=delivery.first_ns,
            now_ns=now_ns,
            rng=rng,
            wait_ns=wait_ns,
        )
        if next_ns is None:
            del self._deliveries[delivery.place]
            alert_id = "" if delivery.alert is None else delivery.alert.id
            letter = Letter(alert_id, delivery.attempts, delivery.first_ns, now_ns, outcome.error)
            self._unsaved[delivery.place] = letter, delivery
            self.letters += 1
            return
        delivery.next_ns = next_ns
        self._wait(delivery)

    # ------------------------------------------------------------ writing

    def unsaved(self) -> Unsaved:
        """Return the changes to write now.

        Letters beyond `SAVE_LETTERS_MAX` are still pending deliveries in them.
        """
        places = list(self._unsaved)
        writing = {place: self._unsaved[place][0] for place in places[:SAVE_LETTERS_MAX]}
        pending = [delivery.pending() for delivery in self._deliveries.values()]
        pending += [self._unsaved[place][1].pending() for place in places[SAVE_LETTERS_MAX:]]
        progress = Progress(
            positions=dict(self.positions),
            pending=pending,
            dead=self.letters - len(self._unsaved) + len(writing),
            paused=self.paused,
            last_error=self.last_error,
        )
        return Unsaved(self._version, progress, writing)

    def saved(self, unsaved: Unsaved) -> None:
        """Note that these changes were written."""
        for place in unsaved.letters:
            self._unsaved.pop(place, None)
        self._saved_version = unsaved.version if not self._unsaved else unsaved.version - 1

    # ------------------------------------------------------------ the heap

    def _add(self, delivery: Delivery) -> None:
        self._deliveries[delivery.place] = delivery
        self._version += 1
        self._wait(delivery)

    def _wait(self, delivery: Delivery) -> None:
        self._sequence += 1
        heapq.heappush(self._waiting, (delivery.next_ns, self._sequence, delivery))

    def _is_waiting(self, next_ns: int, delivery: Delivery) -> bool:
        return (
            not delivery.is_under_way
            and delivery.next_ns == next_ns
            and self._deliveries.get(delivery.place) is delivery
        )

    def _bring_forward(self, now_ns: int) -> None:
        """Make all waiting deliveries due now, because the outage is over."""
        for delivery in self._deliveries.values():
            if not delivery.is_under_way and delivery.next_ns > now_ns:
                delivery.next_ns = now_ns
                self._wait(delivery)
