"""Checks whether accounts' balances still cover the shares from which clients answer local takes (ADR 39).

The check looks only at the current state. Any kind of change can therefore end a share, without the code that
makes the change knowing about shares.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence

from tallymark_protocol import limits
from tallymark_protocol.definitions.features import UNLIMITED
from tallymark_protocol.messages import SharesInUse
from tallymark_protocol.periods.instants import SECOND_NS
from tallymark_protocol.rules.shares import allows_shares, highest_rate
from tallymark_store.ledger.state import Ledger


def uncovered_shares(ledger: Ledger, shares: Sequence[SharesInUse], now_ns: int) -> Iterator[int]:
    """Yield the index of each share from which a client might allow a take that the leader would refuse."""
    draws = {
        (draw.metric, record.feature.code): (place, highest_rate(draw))
        for place, record in enumerate(ledger.features)
        if not record.deleted
        for draw in record.feature.draws
    }
    for position, share in enumerate(shares):
        place, rate = draws.get((share.metric_code, share.feature), (-1, 0))
        if (
            place < 0
            or rate > share.rate
            or not _covers_reservations(ledger, share.account_id, place, now_ns)
        ):
            yield position


def _covers_reservations(ledger: Ledger, account: int, place: int, now_ns: int) -> bool:
    caps = ledger.caps
    held = caps.held_by(account, place, now_ns) if caps is not None and place in caps.places else []
    standing = ledger.standing(account, place, now_ns, now_ns)
    has_enough = standing.left == UNLIMITED or standing.left >= standing.held
    return (
        standing.held > 0
        and has_enough
        and allows_shares(one.cap for one in held)
        and not _may_outlast_amount(ledger, account, place, now_ns)
    )


def _may_outlast_amount(ledger: Ledger, account: int, place: int, now_ns: int) -> bool:
    """Return whether a share that is still usable may have been reserved from a window that has ended.

    Takes from such a share would draw on the new window, in which the share holds nothing.
    """
    outlasting = ledger.outlasting.of(account, place, now_ns)
    since_ns = now_ns - limits.SHARE_USABLE_SECONDS * SECOND_NS
    return outlasting.covered > 0 and any(since_ns < held.made_ns for _, held in outlasting.ends)
