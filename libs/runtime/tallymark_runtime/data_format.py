"""Refuses data that a later release has written (ADR 17)."""

from __future__ import annotations

from tallymark_protocol.errors import ServerError
from tallymark_protocol.release import DATA_FORMAT, VERSION


class LaterFormatError(ServerError):
    """A folder or a backup is intact, but has a format that this release doesn't know."""


def check_format(data_format: int, source: str) -> None:
    """Raise LaterFormatError if this release can't read the format of `source`, a folder or a backup."""
    if data_format > DATA_FORMAT:
        raise LaterFormatError(
            f"{source} has format {data_format}, and Tallymark {VERSION} reads formats up to {DATA_FORMAT}. "
            "Nothing was changed: keep the data, and use the later version that wrote it. To go back, "
            "restore a backup from before the upgrade into a new folder"
        )
