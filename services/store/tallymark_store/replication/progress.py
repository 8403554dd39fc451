"""A leader's view of one other replica: which records the replica has, and which are in flight to it."""

from __future__ import annotations

from collections import deque


class Progress:
    """The state of one other replica, as the leader knows it."""

    __slots__ = (
        "allowance_bytes",
        "allowance_ns",
        "copy_id",
        "discarded",
        "equal_end",
        "heard_ns",
        "in_flight",
        "in_flight_bytes",
        "is_behind",
        "is_damaged",
        "is_probing",
        "match_end",
        "next_offset",
        "node_id",
        "offered_ns",
        "probe_base",
        "progress_ns",
        "resend_ns",
        "sent_ns",
    )

    def __init__(self, node_id: str, next_offset: int, now_ns: int) -> None:
        self.node_id = node_id
        self.copy_id = ""  # of its last answer
        self.discarded: set[str] = set()  # copy ids of the node's earlier copies: their records are gone
        self.match_end = 0  # everything below is on its disk, and the leader's. Rises, but for another copy
        self.equal_end = 0  # its log is the leader's below this, if it has not crashed since; on disk or not
        self.next_offset = next_offset  # of the next record to be sent
        self.in_flight: deque[tuple[int, int]] = deque()  # (end, bytes) of messages sent and not acknowledged
        self.in_flight_bytes = 0
        # Of a learner: how much may be sent to it now, and when that was computed. See `leader`.
        self.allowance_bytes = 0
        self.allowance_ns = now_ns
        self.is_probing = True  # where its log stands isn't known: one message at a time
        self.probe_base = -1  # of the last message sent while probing
        self.is_behind = False  # by its last answer, it lacks records that the leader's log has no more
        self.is_damaged = False
        self.heard_ns = 0  # 0 = never
        self.sent_ns = 0
        self.offered_ns = 0  # when a snapshot was offered last; 0 = never
        self.progress_ns = now_ns  # when it last acknowledged records, or was sent the first ones after that
        self.resend_ns = 0  # the present wait for an acknowledgement; 0 = the configured one

    def rewind(self, offset: int) -> None:
        """Send again from `offset` on."""
        self.next_offset = offset
        self.in_flight.clear()
        self.in_flight_bytes = 0
