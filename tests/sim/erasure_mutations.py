"""Deliberate defects of erasures. The erasures' profile must notice each, by the invariant that is named."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any, NamedTuple

from tallymark_ingest.erasure_admin import ErasureAdmin
from tallymark_store.archive.blanking import Blanking
from tallymark_store.archive.home_keeper import HomeKeeper
from tallymark_store.calls.erasures import ErasureCalls
from tallymark_store.checkpoints.purging import Purger
from tallymark_store.fold import erased_values
from tallymark_store.fold.erased import NOBODY
from tallymark_store.partition import late_events
from tallymark_store.partition.partition import Partition

from .mutations import Patch


class Defect(NamedTuple):
    """A defect, and the invariant that it breaks."""

    what: str
    invariant: str
    patches: Callable[[], list[Patch]]


def _log_late_events() -> list[Patch]:
    original = late_events.withheld

    def withheld(erased: Any, payload: Any, columns: Any) -> Any:
        found = original(erased, payload, columns)
        return found and found._replace(payload=payload, columns=columns)

    return [(late_events, "withheld", withheld)]


def _forget_at_takeover() -> list[Patch]:
    original = Partition.begin_to_serve

    def begin_to_serve(self: Partition, epoch: int, now_ns: int) -> None:
        original(self, epoch, now_ns)
        self.judged.erased = NOBODY

    return [(Partition, "begin_to_serve", begin_to_serve), (ErasureCalls, "log_due", _always)]


def _pass_over_absent_stores() -> list[Patch]:
    original = ErasureAdmin._left_in_stores

    async def left_in_stores(self: ErasureAdmin, number: int) -> list[str]:
        return [
            one
            for one in await original(self, number)
            if "is away" not in one and "doesn't answer" not in one
        ]

    return [(ErasureAdmin, "_left_in_stores", left_in_stores)]


async def _always(*_: Any) -> bool:
    return True


ALL = [
    Defect("a store that is away counts as clean", "ERASE-2", _pass_over_absent_stores),
    Defect("the log gets the content of late events", "ERASE-2", _log_late_events),
    Defect("a new leader forgets who is erased", "ERASE-3", _forget_at_takeover),
    Defect(
        "values of free dimensions stay", "ERASE-2", lambda: [(erased_values, "_replacements", lambda *_: {})]
    ),
    Defect("old segments count as dropped", "ERASE-2", lambda: [(Purger, "_has_segment", lambda *_: False)]),
    Defect(
        "old objects stay in the bucket",
        "ERASE-2",
        lambda: [(HomeKeeper, "is_tidy", lambda *_: True), (HomeKeeper, "_tidy", _always)],
    ),
    Defect(
        "archived rows lose declared values",
        "ERASE-1",
        lambda: [(Blanking, "of", classmethod(lambda cls, erased, _: cls(erased, {})))],
    ),
]
