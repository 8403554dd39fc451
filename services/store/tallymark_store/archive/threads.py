"""Runs long archive work in threads, which stop early when the store shuts down."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

from tallymark_protocol.errors import ErrorCode, UnavailableError
from tallymark_store.dedicated_threads import wait_despite_cancel
from tallymark_store.engine.ports import Offload


class StoreClosingError(UnavailableError):
    """The store is shutting down, so a thread abandoned its work. No manifest lists the partial result."""

    default_code = ErrorCode.CLOSED


class Threads:
    """Runs functions in threads, and never leaves a thread running.

    A thread that outlived the store could write into a folder that another process has taken over.
    """

    def __init__(self, offload: Offload) -> None:
        self._offload = offload
        self._is_closing = False

    async def run(self, function: Callable[..., Any], *args: Any) -> Any:
        """Run a function in a thread. A cancelled call returns only when the function has ended.

        Raises:
            StoreClosingError: another call was cancelled, which means that the store is shutting down.
        """
        return await wait_despite_cancel(self._offload(function, *args), self._mark_closing)

    def _mark_closing(self) -> None:
        self._is_closing = True

    def check(self) -> None:
        """Raise StoreClosingError if the store is shutting down.

        Long-running functions call this between steps.
        """
        if self._is_closing:
            raise StoreClosingError("the store is shutting down")
