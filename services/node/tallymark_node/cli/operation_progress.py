"""Shows the progress of a server-side operation while a command waits for it."""

from __future__ import annotations

import sys
from typing import TYPE_CHECKING, Any

import click

from tallymark_node.output import console, printable

if TYPE_CHECKING:
    from tallymark_protocol.messages import AuditEntry


class OperationProgress:
    """Shows progress on standard error: a bar in a terminal, else a line, and one for each cause of delay."""

    def __init__(self) -> None:
        self._bar: Any = None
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
            self._bar = self._bar or _started_bar()
            self._bar.update(
                self._bar.task_ids[0], completed=entry.done, total=entry.total or None, description=text
            )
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


def _started_bar() -> Any:
    from rich.progress import BarColumn, Progress, TaskProgressColumn, TextColumn, TimeElapsedColumn

    columns = (
        BarColumn(),
        TaskProgressColumn(),
        TimeElapsedColumn(),
        TextColumn("{task.description}", markup=False),
    )
    bar = Progress(*columns, console=console(stderr=True), transient=True)
    bar.add_task("", total=None)
    bar.start()
    return bar
