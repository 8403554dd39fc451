"""Shows the progress of long commands: a bar or a line that is redrawn in a terminal."""

from __future__ import annotations

import sys
from collections.abc import Sequence
from typing import TYPE_CHECKING, Literal

import click

from tallymark_node.output import console, printable

if TYPE_CHECKING:
    from tallymark_protocol.messages import AuditEntry

Column = Literal["spinner", "bar", "percent", "text", "elapsed", "remaining"]


class ProgressBar:
    """A progress bar, which is shown from its creation until `stop`. The caller checks for a terminal.

    Args:
        columns: its parts, from left to right.
        text: of the column "text", until the first update.
        total: the amount of work; None: unknown.
        stays: whether the bar stays on the screen after `stop`.
        stderr: whether it is drawn on standard error, or else on standard output.
    """

    def __init__(
        self,
        columns: Sequence[Column],
        text: str = "",
        *,
        total: int | None = None,
        stays: bool = False,
        stderr: bool = True,
    ) -> None:
        from rich import progress

        kinds = {
            "spinner": progress.SpinnerColumn(),
            "bar": progress.BarColumn(),
            "percent": progress.TaskProgressColumn(),
            "text": progress.TextColumn("{task.description}", markup=False),
            "elapsed": progress.TimeElapsedColumn(),
            "remaining": progress.TimeRemainingColumn(),
        }
        self._bar = progress.Progress(
            *(kinds[name] for name in columns), console=console(stderr=stderr), transient=not stays
        )
        self._task = self._bar.add_task(text, total=total)
        self._bar.start()

    def update(self, text: str, done: int | None = None, total: int | None = None) -> None:
        """Show a new state. None leaves an amount unchanged."""
        self._bar.update(self._task, description=text, completed=done, total=total)

    def stop(self) -> None:
        """Stop drawing."""
        self._bar.stop()


class OperationProgress:
    """Shows progress on standard error: a bar in a terminal, else a line, and one for each cause of delay."""

    def __init__(self) -> None:
        self._bar: ProgressBar | None = None
        self._told: set[str] = set()
        self._name = ""  # of the operation that hasn't ended

    def show(self, entry: AuditEntry) -> None:
        """Show the answer to a poll. An operation that ends within the first poll shows nothing."""
        self._name = "" if entry.finished_ns else entry.name
        if entry.finished_ns:
            self.stop()
            return
        text = printable(f"waiting: {entry.waits_for}" if entry.waits_for else "")
        if not self._told:
            click.echo(
                f"the server runs the operation {entry.name}, and finishes it even if this command exits",
                err=True,
            )
            self._told.add("")
        if sys.stderr.isatty():
            self._bar = self._bar or ProgressBar(("bar", "percent", "elapsed", "text"))
            self._bar.update(text, entry.done, entry.total or None)
        elif text not in self._told:
            self._told.add(text)
            click.echo(text, err=True)

    def stop(self) -> None:
        """Remove the bar from the terminal, and say so if the operation goes on."""
        if self._bar is not None:
            self._bar.stop()
        if self._name:
            click.echo(f"{self._name} is not cancelled: `tallymark operations --running` shows it", err=True)
        self._bar, self._told = None, set()


class ProgressLine:
    """One line of progress on a terminal's standard error, written over and over."""

    def __init__(self) -> None:
        self._is_terminal = sys.stderr.isatty()
        self._said = ""

    def __call__(self, what: str) -> None:
        """Show the current step."""
        if self._is_terminal and what != self._said:
            self._said = what
            sys.stderr.write(f"\r\x1b[K{what}")
            sys.stderr.flush()

    def end(self) -> None:
        """Clear the line."""
        if self._said:
            sys.stderr.write("\r\x1b[K")
