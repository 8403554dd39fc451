"""Shows the progress of `tallymark ingest`: rows, rate and remaining time."""

from __future__ import annotations

import sys
from typing import TYPE_CHECKING, Any, Final

from tallymark_node.cli.common import tell
from tallymark_node.cli.progress import Column, ProgressBar

if TYPE_CHECKING:
    from tallymark_files.ingestion.loader import Tally
    from tallymark_files.streams.compression import SourceFile

_COLUMNS: Final[tuple[Column, ...]] = ("spinner", "bar", "text", "elapsed", "remaining")
_PLAIN_SECONDS = 5  # between two lines of progress where there is no terminal


class Progress:
    """Shows progress on standard error: a bar in a terminal, else a line now and then."""

    def __init__(self, source: SourceFile, tally: Tally, clock: Any) -> None:
        self._source = source
        self._tally = tally
        self._clock = clock
        self._started = clock.monotonic_ns()
        self._told = self._started
        self._bar: ProgressBar | None = None

    def __enter__(self) -> Progress:
        if sys.stderr.isatty():
            self._bar = ProgressBar(_COLUMNS, self._text(0.0), total=self._source.size, stays=True)
        return self

    def __exit__(self, *_: object) -> None:
        self.stop()

    def stop(self) -> None:
        """Remove the bar from the terminal."""
        if self._bar is not None:
            self._bar.stop()
            self._bar = None

    def update(self) -> None:
        """Show the progress."""
        now = self._clock.monotonic_ns()
        seconds = (now - self._started) / 1e9
        if self._bar is not None:
            self._bar.update(self._text(seconds), self._source.position())
        elif now - self._told >= _PLAIN_SECONDS * 10**9:
            self._told = now
            tell(self._text(seconds) + self._remaining(seconds))

    def _remaining(self, seconds: float) -> str:
        done, size = self._source.position(), self._source.size
        return f", {seconds * (size - done) / done:,.0f} s to go" if size and done else ""

    def _text(self, seconds: float) -> str:
        tally = self._tally
        rate = tally.settled / seconds if seconds > 0 else 0.0
        return (
            f"{tally.settled:,} rows, {rate:,.0f}/s: {tally.stored:,} stored, "
            f"{tally.duplicates:,} stored before, {tally.rejected:,} rejected"
        )
