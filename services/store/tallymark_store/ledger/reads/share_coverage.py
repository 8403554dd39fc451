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
from tallymark_store.ledger.ledger import Ledger


def uncovered_shares(ledger: Ledger, shares: Sequence[SharesInUse], now_ns: int) -> Iterator[int]:
    """Yield the index of each share from which a client might allow a take that the leader would refuse."""
    draws = {
        (draw.metric, record.feature.code): (feature_index, highest_rate(draw))
        for feature_index, record in enumerate(ledger.features)
        if not record.deleted
        for draw in record.feature.draws
    }
    for position, share in enumerate(shares):
        feature_index, rate = draws.get((share.metric_code, share.feature), (-1, 0))
        if (
            feature_index < 0
            or rate > share.rate
            or not _covers_reservations(ledger, share.account_id, feature_index, now_ns)
        ):
            yield position


def _covers_reservations(ledger: Ledger, account: int, feature_index: int, now_ns: int) -> bool:
    caps = ledger.caps
    held = (
        caps.effective_caps(account, feature_index, now_ns)
        if caps is not None and feature_index in caps.feature_indexes
        else []
    )
    balance = ledger.balance(account, feature_index, now_ns, now_ns)
    has_enough = balance.left == UNLIMITED or balance.left >= balance.held
    return (
        balance.held > 0
        and has_enough
        and allows_shares(one.cap for one in held)
        and not _share_may_outlast_window(ledger, account, feature_index, now_ns)
    )


def _share_may_outlast_window(ledger: Ledger, account: int, feature_index: int, now_ns: int) -> bool:
    """Return whether a share that is still usable may have been reserved from a window that has ended.

    Takes from such a share would draw on the new window, in which the share holds nothing.
    """
    ended = ledger.spanning_reservations.of(account, feature_index, now_ns)
    since_ns = now_ns - limits.SHARE_USABLE_SECONDS * SECOND_NS
    return ended.covered > 0 and any(since_ns < held.made_ns for _, held in ended.ends)
