"""A leader's view of one follower: which records the follower has, and which are in flight to it."""

from __future__ import annotations

from collections import deque


class Progress:
    """The state of one follower, as the leader knows it."""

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
        "withdrawn_until_ns",
    )

    def __init__(self, node_id: str, next_offset: int, now_ns: int) -> None:
        self.node_id = node_id
        self.copy_id = ""  # the replica id in the follower's last response
        self.discarded: set[str] = set()  # the ids of the node's replicas that a later one has replaced
        # The follower has acknowledged the log below this; falls only when its replica id changes.
        self.match_end = 0
        # The follower's log matches below this, synced or not, unless it has crashed since.
        self.equal_end = 0
        self.next_offset = next_offset  # the offset of the next record to send
        self.in_flight: deque[tuple[int, int]] = deque()  # (end offset, size) of each unacknowledged message
        self.in_flight_bytes = 0
        # The token bucket of a learner's rate limit, and when it was last refilled. See `leader`.
        self.allowance_bytes = 0
        self.allowance_ns = now_ns
        self.is_probing = True  # the follower's log end is unknown, so one message is sent at a time
        self.probe_base = -1  # the `base` of the last message sent while probing
        self.is_behind = False  # the follower has confirmed that it lacks records which this log has dropped
        self.is_damaged = False
        self.heard_ns = 0  # when the follower last responded; 0 = never
        self.sent_ns = 0
        # The follower was sent `Withdraw`. Until this time, a response doesn't show that it still counts.
        self.withdrawn_until_ns = 0
        self.offered_ns = 0  # when a snapshot was offered last; 0 = never
        # The start of the resend timeout: the last acknowledgement, or the next send.
        self.progress_ns = now_ns
        self.resend_ns = 0  # the current resend timeout, after backoff; 0 = the configured one

    def rewind(self, offset: int) -> None:
        """Send again from `offset` on."""
        self.next_offset = offset
        self.in_flight.clear()
        self.in_flight_bytes = 0
