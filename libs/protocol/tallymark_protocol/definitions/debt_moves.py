"""The events by which a join moves debt from one account to another (ADR 60). Pure.

They are events of the feature's grants metric with the value 0, and change no grant.
"""

from __future__ import annotations

import re
from collections.abc import Mapping
from typing import Final, NamedTuple

from tallymark_protocol import limits
from tallymark_protocol.definitions.features import JOIN_PREFIX, grants_metric, is_of_join
from tallymark_protocol.model import DeliveryMode, Event

# The offset that stands for the debt in a join's list of grants. No grant has it, because no log begins with
# a grant.
DEBT_OFFSET: Final = 0
BACK_SUFFIX: Final = "/back"  # ends the name of a move that a separation makes
_STEP_ID: Final = re.compile(
    rf"({JOIN_PREFIX}\d+/\d+/{DEBT_OFFSET}(?:{BACK_SUFFIX})?)/debt/(\d{{1,9}})".encode()
)


class DebtStep(NamedTuple):
    """One account's side of a move of debt."""

    name: str  # of the move, such as `join/7/1/0`
    # 0: the account hands its debt over. 1 or more: the account receives `amount`. Only the step with the
    # highest revision counts.
    revision: int = 0
    amount: int = 0


def debt_event(account: int, feature: str, step: DebtStep) -> Event:
    """Return the event of a step.

    Its id starts with `JOIN_PREFIX`, so only a key that may change the credits of all accounts can store it.
    """
    return Event(
        account,
        grants_metric(feature),
        0,
        # The property "ends" keeps every release from reading the event as a grant.
        properties={"ends": "", "debt": str(step.amount)},
        delivery_mode=DeliveryMode.SYNC,
        id=f"{step.name}/debt/{step.revision}",
    )


def debt_step_of(event_id: bytes, properties: Mapping[str, str]) -> DebtStep | None:
    """Return the step that an event of a grants metric stands for, or None. `event_id` is in typed form."""
    amount = properties.get("debt", "")
    if not amount.isascii() or not amount.isdecimal() or not is_of_join(event_id):
        return None
    found = _STEP_ID.fullmatch(event_id, 1)
    if found is None:
        return None
    return DebtStep(found[1].decode(), int(found[2]), min(int(amount), limits.VALUE_MAX))
