"""Removes secrets from text that an endpoint returns. Pure.

An endpoint's error may echo the key that it refuses, and errors end up in logs, in the coordinator and in
responses.
"""

from __future__ import annotations

import re
from typing import Final

_HIDDEN: Final = "***"
# Stripe's keys, whole or with some characters hidden already: sk_live_…, rk_test_…, whsec_…
_KEY: Final = re.compile(r"\b(?:[a-z]+_(?:live|test)|whsec)_[^\s'\",;:)]*")


def without_secrets(text: str, secret: str) -> str:
    """Return a text without a secret, and without anything that looks like one of Stripe's keys."""
    if secret:
        text = text.replace(secret, _HIDDEN)
    return _KEY.sub(_HIDDEN, text)
