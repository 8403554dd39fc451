"""Notices the defects that background work only logs, because its loop must go on."""

from __future__ import annotations

import contextlib
import logging
import sys
from collections.abc import Callable, Iterator
from typing import Any
from unittest import mock

from .loop import is_defect


@contextlib.contextmanager
def logged_defects(found: Callable[[str, BaseException], None]) -> Iterator[None]:
    """Tell a function of each error that is logged with its traceback within the block, unless callers handle
    its type.
    """

    def log(logger: logging.Logger, message: str, *_: Any, exc_info: Any = False, **__: Any) -> None:
        error = exc_info if isinstance(exc_info, BaseException) else sys.exception() if exc_info else None
        if error is not None and is_defect(error):
            found(f"{logger.name} logs {message!r}", error)

    with mock.patch.multiple(logging.Logger, warning=log, error=log):  # `exception` calls `error`
        yield
