"""How large a share is, and for how long a client may answer takes from it (ADR 39). Pure."""

from __future__ import annotations

from collections.abc import Iterable

from tallymark_protocol import limits
from tallymark_protocol.messages import CapInfo, GrantBalance, SubscriptionInfo
from tallymark_protocol.model import Cap, Draw
from tallymark_protocol.periods.instants import SECOND_NS


def highest_rate(draw: Draw) -> int:
    """Return the most that 1 of a metric can use of its feature, and at least 1."""
    return max(draw.rate_of({}), *draw.rates.values(), 1)


def allows_shares(caps: Iterable[Cap]) -> bool:
    """Return whether no cap limits anything.

    Caps count by time and by property, which a share doesn't know.
    """
    return all(cap.amount is None and not cap.amounts and not cap.per for cap in caps)


def share_size(*, wanted: int, left: int | None, rate: int, caps: Iterable[CapInfo]) -> int:
    """Return how much of a metric a share gets; 0 where the server has to decide each take.

    Args:
        wanted: by the client, in the metric's values.
        left: of the feature's grants, besides reservations; None: unlimited.
        rate: the metric's highest.
        caps: those that hold for the account.
    """
    if not allows_shares(one.cap for one in caps):
        return 0
    most = (limits.VALUE_MAX // 2**20 if left is None else left) // limits.SHARE_DIVISOR // rate
    return min(wanted, most) if most >= limits.SHARE_MIN else 0


def usable_until_ns(
    made_ns: int,
    grants: Iterable[GrantBalance],
    subscriptions: Iterable[SubscriptionInfo],
    caps: Iterable[CapInfo],
) -> int:
    """Return the instant before which a share is usable.

    The account's balance may shrink at a reset, an expiry or a change of plan. When a temporary cap ends,
    the cap that it has replaced applies again.
    """
    changes = [made_ns + limits.SHARE_USABLE_SECONDS * SECOND_NS, *(cap.expires_ns for cap in caps)]
    for grant in grants:
        changes += (grant.starts_ns, grant.expires_ns, grant.window_start_ns, grant.window_end_ns)
    for subscription in subscriptions:
        changes += (subscription.since_ns, subscription.trial_ends_ns, subscription.ends_ns)
        if subscription.following is not None:
            changes.append(subscription.following.at_ns)
    return min(change for change in changes if change > made_ns)
