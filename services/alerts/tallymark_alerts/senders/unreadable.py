"""Collects the reads of a run that failed because of a damaged file, or a gap in an archive. Pure.

A run may skip such a read. Only the report log says what was reported, so the skipped usage stays due, and
the first run after the repair finds it. Any other error ends the run.
"""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager

from tallymark_protocol.errors import ErrorCode, TallymarkError


def needs_repair(error: TallymarkError) -> bool:
    """Return whether a call needs a damaged file, or events that an archive has lost."""
    is_lost = error.code == ErrorCode.PARTITION_UNAVAILABLE and not error.retriable
    return is_lost or error.code == ErrorCode.PARTITION_DAMAGED


class Unreadable:
    """What one run has skipped.

    Attributes:
        error: the first error's message, which names the file; "" if nothing was skipped.
        accounts: for each account with a skipped read, the first error's message.
        has_missing_figures: whether the run's tally lacks something.
    """

    def __init__(self) -> None:
        self.error = ""
        self.accounts: dict[int, str] = {}
        self.has_missing_figures = False

    @contextmanager
    def skipping(self, *account_ids: int, has_figures: bool = False) -> Iterator[None]:
        """Skip the rest of a `with` block if it needs a damaged file, and record the error.

        Args:
            account_ids: the accounts that the block works for, if they are known.
            has_figures: whether the block adds to the run's tally.
        """
        try:
            yield
        except TallymarkError as error:
            if not needs_repair(error):
                raise
            self.error = self.error or error.message
            self.has_missing_figures |= has_figures
            for account_id in account_ids:
                self.accounts.setdefault(account_id, error.message)
