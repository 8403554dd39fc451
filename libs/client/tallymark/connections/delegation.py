"""The permission check for a node's client that acts on behalf of other callers.

The cluster sees only the node's rights, so the client must check each caller's rights itself.
"""

from __future__ import annotations

from typing import Protocol

from tallymark_protocol.chunks.events import Body
from tallymark_protocol.messages import FrameType, Message


class Delegation(Protocol):
    """Sees each call and each chunk before it is sent, in the task that sends it.

    Both methods raise NotAllowedError.
    """

    def check_call(self, message: Message) -> None:
        """Refuse a call that the current caller may not make."""

    def check_chunk(self, kind: FrameType, body: Body) -> None:
        """Refuse events that the current caller may not send."""
