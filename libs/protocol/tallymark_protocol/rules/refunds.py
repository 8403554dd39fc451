"""The ids of takes that a client makes itself, and the proof by which it refunds a take (ADR 41). Pure.

A refundable take's id is the hash of a secret. Everybody who may read events sees the id, but only the take's
client knows the secret. So a refund needs no more than the right to take, and reaches no other event.
"""

from __future__ import annotations

import hashlib
from typing import Final

# A take without an answer is tracked under its id, with a time. A conflict then means that the take itself is
# stored.
TAKE_ID_PREFIX: Final = "tallymark.take."
REASON: Final = "the application has refunded its take"


def refundable_id(secret: str) -> str:
    """Return the id of the take that a secret refunds."""
    return TAKE_ID_PREFIX + hashlib.sha256(secret.encode(errors="replace")).hexdigest()[:32]
