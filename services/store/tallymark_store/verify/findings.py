"""The report of a verification: a limited number of findings, plus notes, advice and progress.

A **finding** is a difference between the data and what was written or counted; it fails the verification. A
**note** reports a stray file or a skipped check; it doesn't fail the verification.
"""

from __future__ import annotations

from collections.abc import Callable

import msgspec

FINDINGS_MAX = 1_000  # the most findings to keep; all are counted


class Finding(msgspec.Struct, frozen=True, omit_defaults=True):
    """One difference between the found and the expected data."""

    sentence: str  # a description for the operator
    file: str = ""  # path in the data directory
    position: int = -1  # the byte position in the file; -1: the whole file, or no file
    partition: int = -1  # -1: not about a single partition
    expected: str = ""
    found: str = ""


class Report:
    """Collects findings while a verification runs.

    Args:
        progress: called with a short description of the current step.

    Attributes:
        findings: the first FINDINGS_MAX findings.
        count: the number of all findings.
        notes: remarks that don't fail the verification.
        advice: what to do about the findings, in sentences.
        counted: how many files, records and totals were verified, by kind.
    """

    def __init__(self, progress: Callable[[str], None] = lambda _: None) -> None:
        self.findings: list[Finding] = []
        self.count = 0
        self.notes: list[str] = []
        self.advice: list[str] = []
        self.counted: dict[str, int] = {}
        self.progress = progress
        self._partitions: set[int] = set()

    def add_finding(
        self,
        sentence: str,
        *,
        file: str = "",
        position: int = -1,
        partition: int = -1,
        expected: object = "",
        found: object = "",
    ) -> None:
        """Add a finding."""
        self.count += 1
        if len(self.findings) < FINDINGS_MAX:
            self.findings.append(Finding(sentence, file, position, partition, str(expected), str(found)))

    def note(self, sentence: str) -> None:
        """Add a note."""
        if len(self.notes) < FINDINGS_MAX:
            self.notes.append(sentence)

    def advise(self, sentence: str) -> None:
        """Add advice on what to do about findings. Repeated advice is kept once."""
        if sentence not in self.advice:
            self.advice.append(sentence)

    def count_verified(self, what: str, count: int = 1) -> None:
        """Add to the count of verified items of one kind."""
        self.counted[what] = self.counted.get(what, 0) + count

    def count_partition(self, number: int) -> None:
        """Count a partition as verified, once even if several stores have it."""
        self._partitions.add(number)
        self.counted["partitions"] = len(self._partitions)
