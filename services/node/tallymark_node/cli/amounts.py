"""Amounts of features as text: a number in units, or `unlimited`."""

from __future__ import annotations

from typing import Final

import click

from tallymark_node.cli import parse

UNLIMITED: Final = "unlimited"


def parse_amount(text: str, decimals: int | None) -> int | None:
    """Return an amount of a feature as a stored whole number; None for `unlimited`."""
    if text == UNLIMITED:
        return None
    if not decimals and "." in text:
        raise click.UsageError(
            f"{text}: amounts of this feature are whole numbers, because its metrics have no decimals"
        )
    return parse.amount(text, decimals or 0)


def amount_text(amount: int | None, decimals: int | None) -> str:
    """Return an amount of a feature for people."""
    from tallymark_node import output

    return UNLIMITED if amount is None else output.number(amount, decimals or 0)
