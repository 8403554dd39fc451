"""Collects a response's outline, with the provider's counts, while its bytes pass to the caller. Pure."""

from __future__ import annotations

import copy
from typing import Any

from tallymark.models.frames import DONE, FRAME_BYTES_MAX, Frames
from tallymark.models.outlines import Outliner, parsed
from tallymark_protocol.messages import Outline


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
        self._frames = Frames()
        self._withheld = bytearray()  # events that wait for the count

    def outline(self) -> Outline:
        """Return a copy of the outline so far, on any thread."""
        own = self._outliner.outline
        fields = {path: copy.copy(field) for path, field in own.fields.copy().items()}
        return Outline(fields, own.counts.copy(), is_cut=own.is_cut)

    def read_body(self, content: bytes) -> None:
        """Read a whole response."""
        if (document := parsed(content)) is not None:
            self._outliner.add(document)
        else:  # a stream that nobody has asked for
            self.read_stream(content)
            self.read_stream(b"")
        self.is_whole = True

    def read_stream(self, data: bytes) -> bytes:
        """Read the next bytes of a stream, or b"" at its end, and return the events for the caller.

        They lack a count that the caller hasn't asked for. The last piece of a completion waits for the
        count, because many callers stop there.
        """
        passed = self._withheld
        for frame in self._frames.read(data):
            self.is_whole |= DONE in frame.values
            if [self.read_event(value) for value in frame.values] != [False] or not self._frames.can_omit:
                passed += frame.data
        self.is_whole |= not data
        if self._awaits_count and not self.is_whole and len(passed) <= FRAME_BYTES_MAX:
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
