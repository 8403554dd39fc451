"""The records by which a separate copy of a cluster acts on nobody. `restore --separate` writes them.

    separate        the copy's `lasting_id`; it stays for good, also through moves and restores
    stripe/paused   b""; Stripe isn't followed until a call deletes this key

Each webhook and each sender has its pause in its own record, with the reason `PAUSED`.
"""

from __future__ import annotations

from typing import Final

from tallymark_protocol.messages import KeyPrefix
from tallymark_runtime.coordinator import Coordinator

SEPARATE: Final = b"separate"
STRIPE_PAUSED: Final = KeyPrefix.STRIPE_PAUSED.value
STRIPE_OWNER: Final = b"stripe/owner"  # exists while an instance of the API has a key for Stripe
# Records are compared with this text, so it is part of the format.
PAUSED: Final = "this is a separate copy, which acts on nobody until you resume it"


async def copy_id(coordinator: Coordinator) -> str:
    """Return the `lasting_id` of a separate copy; "" for any other cluster. Raises UnavailableError."""
    item = await coordinator.get(SEPARATE)
    return "" if item is None else item.value.decode("ascii", "replace")


async def first_pause(coordinator: Coordinator, *, is_from_file: bool) -> str:
    """Return why a new webhook or sender starts paused; "" if it runs. Raises UnavailableError.

    A copy is often deployed with production's definitions file, which has production's addresses.
    """
    return PAUSED if is_from_file and await copy_id(coordinator) else ""


async def stripe_warnings(coordinator: Coordinator) -> list[str]:
    """Return a sentence if the server would follow Stripe but for the pause. Raises UnavailableError."""
    if await coordinator.get(STRIPE_PAUSED) is None or await coordinator.get(STRIPE_OWNER) is None:
        return []
    return [f"the following of Stripe is paused: {PAUSED}; see `tallymark cluster resume-stripe --help`"]


def own_erasure_list(location: str, lasting_id: str) -> str:
    """Return where a copy lists its erasures, given the setting `erasure_list`.

    The setting may be production's, whose next restore would erase the accounts that a tester has erased.
    """
    place, mark, options = location.partition("?") if "://" in location else (location, "", "")
    return f"{place.rstrip('/')}/copies/{lasting_id}{mark}{options}"
