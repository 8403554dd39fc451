"""Determines which events a correction selects, and which events of derived metrics belong to them. Pure."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Container, Hashable, Iterable, Sequence

from tallymark_protocol import limits
from tallymark_protocol.definitions.loads import BACKFILL_PREFIX
from tallymark_protocol.definitions.voids import AMENDS, offset_in_id
from tallymark_protocol.errors import ErrorCode, InvalidRequestError
from tallymark_protocol.messages import EventChoice, EventRecord
from tallymark_protocol.values.identifiers import decode_event_id, text_of_event_id
from tallymark_store.corrections.metrics import AffectedMetrics, SlotEvent


def id_text(event: EventRecord) -> str:
    """Return an event's id as text, or "" if the event has no id."""
    return "" if event.event_id is None else text_of_event_id(decode_event_id(event.event_id))


def check_event_count(events: int) -> None:
    """Raise InvalidRequestError if a correction would hold too many events in memory."""
    if events > limits.CORRECTION_EVENTS_MAX:
        raise InvalidRequestError(
            f"the correction affects more than {limits.CORRECTION_EVENTS_MAX:,} events of one partition: "
            "choose a shorter range, "
            "or one account",
            code=ErrorCode.TOO_LARGE,
        )


class EventSelector:
    """Collects the events that match an `EventChoice`. Feed it each slot's events in offset order.

    Args:
        choice: the filter. The caller has already applied its time range and its account.
        metrics: the affected metrics, of which the first is the corrected one.
        removed: offsets of the events that a single void or a revert has removed for good. None is selected.
        excluded: offsets of the events that other corrections exclude. The search for repeats ignores them.

    Attributes:
        firsts: the first event with each content, if the choice selects repeats.
    """

    def __init__(
        self, choice: EventChoice, metrics: AffectedMetrics, removed: Container[int], excluded: Container[int]
    ) -> None:
        self.firsts: dict[Hashable, SlotEvent] = {}
        self._choice = choice
        self._metrics = metrics
        self._removed = removed
        self._excluded = excluded
        self._where = [(one.key, frozenset(one.values)) for one in choice.where]
        self._has_values = metrics.aggregation(metrics.slots[0]).has_values
        # Offsets of the events whose id has the choice's prefix, and of the replacements of such events.
        self._with_prefix: set[int] = set()
        self._server_times: set[int] = set()  # the times that the server gave to events without a time
        self._chosen: list[SlotEvent] = []

    @property
    def chosen(self) -> list[SlotEvent]:
        """The selected events, in offset order."""
        return sorted(self._chosen, key=lambda item: item.event.offset)

    def content(self, event: EventRecord) -> Hashable:
        """Return the content that an event shares with its repeats."""
        value = event.value if self._has_values else 0
        return event.account_id, event.event_time_ns, value, event.operation, *event.properties.items()

    def add(self, slot: int, events: Iterable[EventRecord]) -> None:
        """Examine more events. Raises InvalidRequestError for too many events, or a backfilled repeat."""
        for event in events:
            if self._choice.id_prefix:
                self._track_id_prefix(event)
            if self._choice.repeats and event.event_time_ns == event.append_time_ns:
                self._server_times.add(event.event_time_ns)
            item = SlotEvent(slot, event)
            if event.offset in self._removed or self._metrics.owner_slot(item) < 0:
                continue
            found = self._find_repeat(item) if self._choice.repeats else item
            if found is not None and self._matches_choice(found):
                if self._choice.repeats and self._metrics.load_name(found.slot).startswith(BACKFILL_PREFIX):
                    raise InvalidRequestError(
                        "equal backfilled events may be different usage that was sent without a time: look "
                        "for repeats in the source metric, whose correction changes this metric too"
                    )
                self._chosen.append(found)
        check_event_count(len(self._chosen))
        check_event_count(len(self.firsts) // 2)

    def _track_id_prefix(self, event: EventRecord) -> None:
        text = id_text(event)
        earlier = offset_in_id(text)
        if earlier in self._with_prefix if earlier >= 0 else text.startswith(self._choice.id_prefix):
            self._with_prefix.add(event.offset)

    def _find_repeat(self, item: SlotEvent) -> SlotEvent | None:
        """If a known event has the same content as this event, return the later of the two; else None.

        An event with a time from the server is no repeat: all events of one record share that time.
        """
        if item.event.offset in self._excluded:
            return None
        content = self.content(item.event)
        first = self.firsts.setdefault(content, item)
        if first is item:
            return None
        self.firsts[content], later = sorted((first, item), key=lambda one: one.event.offset)
        return None if self._has_server_time(later.event) else later

    def _has_server_time(self, event: EventRecord) -> bool:
        """Return whether an event was sent without a time, or replaces such an event and keeps its time."""
        return event.event_time_ns in self._server_times and (
            event.event_time_ns == event.append_time_ns or id_text(event).startswith(AMENDS)
        )

    def _matches_choice(self, item: SlotEvent) -> bool:
        has_prefix = not self._choice.id_prefix or item.event.offset in self._with_prefix
        return has_prefix and self.has_load_and_properties(item)

    def has_load_and_properties(self, item: SlotEvent) -> bool:
        """Return whether an event meets the filter's conditions on loads and properties."""
        return self._choice.load in {None, self._metrics.load_name(item.slot)} and all(
            item.event.properties.get(key) in values for key, values in self._where
        )


def copy_key(event: EventRecord) -> tuple[int, int, int]:
    """Return the fields that an event shares with its copies in derived metrics: account and both times."""
    return event.account_id, event.event_time_ns, event.append_time_ns


def backfilled_offset(copy: EventRecord) -> int:
    """Return the offset of a backfilled event's original, or -1 if the event wasn't backfilled."""
    offset = id_text(copy).partition(":")[2]
    return int(offset) if offset.isascii() and offset.isdecimal() else -1


def derived_copies(
    originals: Sequence[EventRecord], counted: Sequence[EventRecord], *, has_values: bool
) -> dict[int, EventRecord]:
    """Match events to their copies in a derived metric, and return the copies by the original's offset.

    Equal events are stored in the same order for both metrics, but the derived metric may lack the earliest
    ones. They are therefore matched from the end.

    Args:
        originals: the source metric's events in offset order, with all others that share their `copy_key`.
        counted: the derived metric's events with the same keys, in offset order.
        has_values: whether the derived metric counts values.
    """

    def content(event: EventRecord) -> Hashable:
        return *copy_key(event), event.value if has_values else 0, *event.properties.items()

    copies: defaultdict[Hashable, list[EventRecord]] = defaultdict(list)
    for event in counted:
        if event.event_id is None or id_text(event).startswith(AMENDS):  # a copy never has a sender's id
            copies[content(event)].append(event)
    return {
        event.offset: equal.pop() for event in reversed(originals) if (equal := copies.get(content(event)))
    }
