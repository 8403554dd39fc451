"""Names the folder that holds a partition's files in a data directory."""

from __future__ import annotations


def folder(partition: int) -> str:
    """Return the name of the folder with a partition's checkpoints, totals and archive."""
    return f"p-{partition:04d}"
