"""Structured logging on top of Python's `logging`, with one line per record.

This module owns the line formats and how lines are written. Other modules log as usual,
`_log.warning("no lease", extra={"partition": 3})`, and each entry of `extra` becomes a field. The format is
JSON (always one line of ASCII)::

    {"time": "2026-03-01T12:00:00.123456Z", "level": "warning", "logger": "tallymark_store.node",
     "message": "no lease", "node": "store-1", "role": "store", "partition": 3}

or logfmt, if standard error is a terminal::

    12:00:00.123 WARNING no lease  partition=3 logger=tallymark_store.node

The calling thread formats a line, and a dedicated thread writes it: a paused terminal or a full pipe must not
block a server's event loop, which would cost the server its leases. The queue of lines is bounded. When it is
full, new lines are dropped, and a later line reports how many.

`leadership_changed` logs each change of leadership as one line with the node, the epoch and the reason.
"""

from __future__ import annotations

import contextlib
import json
import logging
import math
import os
import queue
import threading
from collections.abc import Mapping
from datetime import UTC, datetime
from typing import Any, Final, Literal, TextIO

Style = Literal["auto", "json", "logfmt"]
LeadershipChange = Literal["gained", "lost", "failed"]

LINES_MAX: Final = 10_000  # waiting to be written
MESSAGE_CHARACTERS_MAX: Final = 8_192
VALUE_CHARACTERS_MAX: Final = 2_048  # of one field
TRACEBACK_CHARACTERS_MAX: Final = 32_768
FIELDS_MAX: Final = 32  # of one record
FLUSH_S_MAX: Final = 2.0  # the longest wait for lines at the end of the process
_QUIET: Final = ("asyncio", "concurrent", "grpclib", "h2", "hpack")  # say too much below WARNING

# The attributes that every record has: all others come from `extra`.
_OWN: Final = frozenset(vars(logging.LogRecord("", 0, "", 0, "", (), None))) | {
    "message",
    "asctime",
    "taskName",
}
_RESERVED: Final = frozenset({"time", "level", "logger", "message", "exception"})


class JsonFormatter(logging.Formatter):
    """One JSON object a record, on one line. `fields` are part of every line."""

    def __init__(self, fields: Mapping[str, str] | None = None) -> None:
        super().__init__()
        self._fields = dict(fields or {})

    def format(self, record: logging.LogRecord) -> str:
        """Return the line of a record, without its end."""
        at = datetime.fromtimestamp(record.created, UTC)
        line: dict[str, Any] = {
            "time": at.strftime("%Y-%m-%dT%H:%M:%S.%fZ"),
            "level": record.levelname.lower(),
            "logger": record.name,
            "message": message_of(record),
            **self._fields,
            **fields_of(record),
        }
        if record.exc_info:
            line["exception"] = _cut(self.formatException(record.exc_info), TRACEBACK_CHARACTERS_MAX)
        return json.dumps(line, ensure_ascii=True, allow_nan=False)


class LogfmtFormatter(logging.Formatter):
    """Lines with the message, then `key=value` for every field; a traceback follows on lines of its own."""

    def format(self, record: logging.LogRecord) -> str:
        """Return the line of a record, without its end."""
        at = datetime.fromtimestamp(record.created, UTC)
        message = _printable(message_of(record))
        parts = [f"{at:%H:%M:%S}.{at.microsecond // 1000:03d}", f"{record.levelname:<8}", message]
        fields = {**fields_of(record), "logger": record.name}
        line = " ".join(parts) + "  " + " ".join(f"{key}={_logfmt(value)}" for key, value in fields.items())
        if record.exc_info:
            trace = _cut(self.formatException(record.exc_info), TRACEBACK_CHARACTERS_MAX)
            line += "".join("\n" + _printable(part) for part in trace.split("\n"))
        return line


def message_of(record: logging.LogRecord) -> str:
    """Return a record's message, cut to its bound.

    A message whose arguments don't fit is followed by them.
    """
    try:
        message = record.getMessage()
    except Exception:  # a wrong log call must not lose its message
        message = f"{record.msg!s} {record.args!r}"
    return _cut(message, MESSAGE_CHARACTERS_MAX)


def fields_of(record: logging.LogRecord) -> dict[str, Any]:
    """Return the entries of `extra` as values that JSON has; at most `FIELDS_MAX`."""
    fields: dict[str, Any] = {}
    for name, value in vars(record).items():
        if name in _OWN:
            continue
        if len(fields) == FIELDS_MAX:
            break
        fields[f"field_{name}" if name in _RESERVED else name] = _plain(value)
    return fields


def _plain(value: Any) -> Any:
    if value is None or isinstance(value, bool | int):
        return value
    if isinstance(value, float):
        return value if math.isfinite(value) else str(value)
    try:
        return _cut(str(value), VALUE_CHARACTERS_MAX)
    except Exception:
        return f"<{type(value).__name__}>"


def _logfmt(value: Any) -> str:
    text = "" if value is None else str(value)
    if text and text.isprintable() and not set(text) & {" ", '"', "="}:
        return text
    return json.dumps(text, ensure_ascii=not text.isprintable())


def _printable(text: str) -> str:
    """Return the text without characters that a terminal takes for commands, line ends included."""
    if text.isprintable():
        return text
    return "".join(c if c.isprintable() else c.encode("unicode_escape").decode() for c in text)


def _cut(text: str, characters_max: int) -> str:
    return text if len(text) <= characters_max else text[:characters_max] + "…"


class ThreadedHandler(logging.Handler):
    """Writes lines to a stream in a thread of its own; see the module's docstring. Close it at the end.

    Attributes:
        dropped: lines that were dropped for lack of space, since the last line with their count.
    """

    def __init__(self, stream: TextIO, *, lines_max: int = LINES_MAX) -> None:
        super().__init__()
        self.dropped = 0
        self._stream = stream
        # Lines; an event, which is set once all lines before it are written; None to end.
        self._lines: queue.Queue[str | threading.Event | None] = queue.Queue(lines_max)
        self._thread = threading.Thread(target=self._run, name="log-writer", daemon=True)
        self._thread.start()

    def emit(self, record: logging.LogRecord) -> None:
        """Format a record now, and leave the writing to the thread."""
        try:
            if self.dropped:
                # A field of this line, as there may be no space for another line.
                record.__dict__["dropped_lines"] = self.dropped
            line = self.format(record)
        except Exception:
            self.handleError(record)
            return
        try:
            self._lines.put_nowait(line)
        except queue.Full:
            self.dropped += 1
        else:
            self.dropped = 0

    def flush(self) -> None:
        """Wait until all lines so far are written, for a bounded time."""
        written = threading.Event()
        with contextlib.suppress(queue.Full):
            self._lines.put(written, timeout=FLUSH_S_MAX)
            written.wait(FLUSH_S_MAX)

    def close(self) -> None:
        """Write the waiting lines, for a bounded time, and end the thread."""
        try:
            self._lines.put(None, timeout=FLUSH_S_MAX)
        except queue.Full:
            pass
        else:
            self._thread.join(FLUSH_S_MAX)
        super().close()

    def _run(self) -> None:
        while (item := self._lines.get()) is not None:
            if isinstance(item, threading.Event):
                item.set()
                continue
            # An error means that nobody reads the stream any more, so it can't be reported there.
            with contextlib.suppress(OSError, ValueError):
                self._stream.write(item + "\n")
                if self._lines.empty():
                    self._stream.flush()


def configure(
    stream: TextIO,
    *,
    style: Style = "auto",
    level: int = logging.INFO,
    fields: Mapping[str, str] | None = None,
) -> ThreadedHandler:
    """Write the whole process's logs to `stream`; give the handler to `remove` at the end.

    Args:
        stream: usually standard error.
        style: "auto" is logfmt on a terminal and JSON elsewhere.
        level: lines below it are not written.
        fields: part of every line in JSON: the node, its role.
    """
    handler = ThreadedHandler(stream)
    is_json = style == "json" or (style == "auto" and not _is_terminal(stream))
    handler.setFormatter(JsonFormatter(fields) if is_json else LogfmtFormatter())
    root = logging.getLogger()
    root.addHandler(handler)
    root.setLevel(level)
    for name in _QUIET:
        logging.getLogger(name).setLevel(max(level, logging.WARNING))
    return handler


def remove(handler: ThreadedHandler) -> None:
    """Undo `configure`: write the waiting lines, then end the handler."""
    logging.getLogger().removeHandler(handler)
    handler.close()


def _is_terminal(stream: TextIO) -> bool:
    try:
        return os.isatty(stream.fileno())
    except OSError, ValueError:  # io.UnsupportedOperation is both
        return False


def leadership_changed(
    logger: logging.Logger,
    *,
    partition: int,
    change: LeadershipChange,
    epoch: int,
    reason: str,
    **fields: str | int,
) -> None:
    """Log the one line about a change of a partition's leadership at this node.

    Args:
        logger: the caller's.
        partition: the partition.
        change: "gained": this node leads and serves; "lost": it did, and stopped; "failed": it tried and gave
            up.
        epoch: of the leadership that began, ended or was tried.
        reason: the cause, in words, with the new leader if there is one.
        fields: further fields, such as offsets or the new leader.
    """
    texts = {
        "gained": "leads partition %d in epoch %d: %s",
        "lost": "stopped leading partition %d (epoch %d): %s",
        "failed": "did not become leader of partition %d (epoch %d): %s",
    }
    extra = {
        **fields,
        "event": "leadership",
        "partition": partition,
        "change": change,
        "epoch": epoch,
        "reason": reason,
    }
    logger.info(texts[change], partition, epoch, reason, extra=extra)
