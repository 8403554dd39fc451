"""Collects a response's outline, with the provider's counts, while its bytes pass to the caller. Pure."""

from __future__ import annotations

import copy
import re
from typing import Any, Final

from tallymark.models.outlines import Outliner, parsed
from tallymark_protocol.messages import Outline

_EVENT_BYTES_MAX: Final = 32 * 2**20  # a longer event passes unread
_EVENT_END: Final = re.compile(rb"\r?\n\r?\n")


class Tally:
    """The part of one call's response that has come.

    Attributes:
        is_billed: whether the provider may have worked on the request.
        is_whole: whether the response has come to its end.
        choices: the number of answers of a completion.
        hides_count: whether the caller hasn't asked for the chunk with a completion's count.
    """

    def __init__(self) -> None:
        self.is_billed = True
        self.is_whole = False
        self.choices = 1
        self.hides_count = False
        self._outliner = Outliner(is_response=True)
        self._finished = 0  # choices
        self._awaits_count = False
        self._unread = bytearray()  # the beginning of an event
        self._withheld = bytearray()  # events that wait for the count

    def outline(self) -> Outline:
        """Return a copy of the outline so far, on any thread."""
        own = self._outliner.outline
        fields = {path: copy.copy(field) for path, field in own.fields.copy().items()}
        return Outline(fields, own.counts.copy(), is_cut=own.is_cut)

    def read_body(self, content: bytes) -> None:
        """Read a whole response."""
        self._outliner.add(parsed(content))
        self.is_whole = True

    def read_stream(self, data: bytes) -> bytes:
        """Read the next bytes of a stream, or b"" at its end, and return the events for the caller.

        They lack a count that the caller hasn't asked for. The last piece of a completion waits for the
        count, because many callers stop there.
        """
        unread, passed, start = self._unread, self._withheld, 0
        searched = max(len(unread) - 3, 0)
        unread += data
        ends = [end.end() for end in _EVENT_END.finditer(unread, searched)]
        for end in ends if data and len(unread) <= _EVENT_BYTES_MAX else [*ends, len(unread)]:
            event, start = bytes(unread[start:end]), end
            text = b"\n".join(line[5:] for line in event.splitlines() if line.startswith(b"data:"))
            self.is_whole |= text.strip() == b"[DONE]"  # the providers' clients read no further
            if self.read_event(parsed(text)):
                passed += event
        del unread[:start]
        self.is_whole |= not data
        if self._awaits_count and not self.is_whole and len(passed) <= _EVENT_BYTES_MAX:
            return b""
        self._withheld = bytearray()
        return bytes(passed)

    def read_event(self, event: Any) -> bool:
        """Read the JSON value of a stream's event, and return whether the caller gets the event."""
        if not isinstance(event, dict):
            return True
        self._outliner.add(event)
        choices = event.get("choices")
        for choice in choices if isinstance(choices, list) else ():
            if isinstance(choice, dict) and choice.get("finish_reason"):
                self._finished += 1
                self._awaits_count = self._finished >= self.choices
        if not event.get("usage"):
            return True
        self._awaits_count = False
        return bool(choices) or not self.hides_count
