"""The randomness port: a seeded `random.Random`, created here and passed as an argument.

Secrets come from `secret_bytes`, which reads directly from the operating system.

Tests and simulations create their own `random.Random(seed)`; real processes call `new_random`.
"""

from __future__ import annotations

import os
import random


def new_random() -> random.Random:
    """Make a generator that the operating system seeds: for jitter and ids, not for secrets."""
    return random.Random(int.from_bytes(os.urandom(32), "little"))  # noqa: S311 - no secrets come from it


def secret_bytes(count: int) -> bytes:
    """Return bytes that nobody can guess: for secrets."""
    return os.urandom(count)
