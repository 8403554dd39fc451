"""Errors of repairs."""

from __future__ import annotations


class RecountImpossibleError(Exception):
    """The archive and the log can't give a file's exact content; the message tells an operator why."""
