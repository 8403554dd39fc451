"""The in-memory state that an instance keeps about the OTLP exports it has handled."""

from __future__ import annotations

import asyncio

from tallymark_api.otlp.duplicates import Twins
from tallymark_api.otlp.model_calls import Children
from tallymark_api.otlp.warnings import Notes


class OtlpMemory:
    """The state of the OTLP routes. All of it is bounded, and none of it outlives the process."""

    def __init__(self) -> None:
        self.children = Children()
        self.twins = Twins()
        self.notes = Notes()
        self.decoding = asyncio.Lock()  # of long JSON: each further thread would delay the event loop
