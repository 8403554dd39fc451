"""Decides how a call changes an account's own caps. Pure."""

from __future__ import annotations

import msgspec

from tallymark_protocol import limits
from tallymark_protocol.definitions.caps import shape_of
from tallymark_protocol.errors import InvalidRequestError
from tallymark_protocol.messages import CapSet
from tallymark_protocol.model import Cap
from tallymark_store.ledger.caps.sources import EffectiveCap, caps_of, with_inherited_name
from tallymark_store.ledger.records import OwnCap, SetCaps
from tallymark_store.ledger.state import LedgerState


def decide_cap_change(ledger: LedgerState, call: CapSet, feature_index: int, now_ns: int) -> SetCaps | None:
    """Return the record for a call that sets or removes a cap; None if the call changes nothing.

    A temporary cap hides the permanent cap with the same code until it expires. A permanent cap replaces
    both. A removal removes both, or with `expires_ns` only the temporary cap. A cap without a name keeps the
    name of the cap that it replaces. Raises InvalidRequestError.
    """
    record = ledger.features[feature_index]
    if record.tracking_uids is None:
        raise InvalidRequestError(
            f"the feature {call.feature!r} has no usage to cap: no metric draws on it, or it must be updated "
            "once"
        )
    if 0 < call.expires_ns <= now_ns:
        raise InvalidRequestError("the cap would have expired already")
    old = [
        one for one in ledger.account_caps.of(call.account_id, record.uid) if not 0 < one.expires_ns <= now_ns
    ]
    new = [
        one
        for one in old
        if (one.by_customer, one.cap.code) != (call.by_customer, call.code)
        or (call.expires_ns and not one.expires_ns)
    ]
    held, _ = caps_of(
        record,
        ledger.subscriptions,
        ledger.billings,
        old,
        call.account_id,
        now_ns,
        v14_ns=ledger.histories_ns,
    )
    others = [one for one in held if one.source != "customer"]
    if call.cap is not None:
        replaced = [one.cap for one in old if one not in new]
        cap = with_inherited_name(call.cap, replaced[::-1])
        new.append(OwnCap(cap, call.expires_ns, call.by_customer))
        for other in others if call.by_customer else ():
            if shape_of(other.cap, 0) == shape_of(call.cap, 0) and _cap_allows_more(call.cap, other.cap):
                raise InvalidRequestError(
                    f"a customer's cap can't be higher than the cap {other.cap.code!r}, which counts the "
                    "same usage"
                )
    elif new == old:
        _check_cap_removable(call, others)
    if len({one.cap.code for one in new if one.by_customer == call.by_customer}) > limits.CAPS_MAX:
        raise InvalidRequestError(f"an account has at most {limits.CAPS_MAX} caps of its own for a feature")
    if call.by_customer and call.cap is not None:
        _check_customer_cap_limits(ledger, call.account_id, record.uid, old, new)
    new.sort(key=lambda one: (one.by_customer, one.cap.code, one.expires_ns))
    return None if new == old else SetCaps(call.account_id, record.uid, new)


def _check_cap_removable(call: CapSet, others: list[EffectiveCap]) -> None:
    """Raise if a removal deleted nothing, and names a cap that the caller can't remove."""
    named = next((one for one in others if one.cap.code == call.code), None)
    # No error either if the call removes a temporary cap that has already expired.
    if named is None or (call.expires_ns and not named.expires_ns):
        return
    why = (
        ", so a customer can't remove it"
        if call.by_customer
        else ": to lift it for this account, set it without an amount"
    )
    raise InvalidRequestError(f"the cap {call.code!r} is the {named.source}'s{why}")


def _check_customer_cap_limits(
    ledger: LedgerState, account: int, uid: int, old: list[OwnCap], new: list[OwnCap]
) -> None:
    """Raise if a change makes an account's `by_customer` caps, over all features, grow beyond a limit."""
    by_feature = ledger.account_caps.by_account.get(account, {})
    others = [one for feature, caps in by_feature.items() if feature != uid for one in caps]
    before, after = ([one.cap for one in (*others, *own) if one.by_customer] for own in (old, new))
    if len(msgspec.msgpack.encode(after)) > max(
        limits.CUSTOMER_CAPS_BYTES_MAX, len(msgspec.msgpack.encode(before))
    ):
        raise InvalidRequestError(
            f"a customer's caps have at most {limits.CUSTOMER_CAPS_BYTES_MAX:,} bytes in all: "
            "remove a cap, or name fewer values"
        )
    per_before, per_after = ([cap for cap in caps if cap.per] for caps in (before, after))
    if len(per_after) > max(limits.CUSTOMER_CAPS_PER_MAX, len(per_before)):
        raise InvalidRequestError(f"a customer has at most {limits.CUSTOMER_CAPS_PER_MAX} caps with per")


def _cap_allows_more(cap: Cap, other: Cap) -> bool:
    """Return whether a cap allows more than `other`, by its amount or for one of its named values."""
    pairs = [
        (cap.amount, other.amount),
        *((amount, other.amounts.get(value, other.amount)) for value, amount in cap.amounts.items()),
    ]
    return any(own is not None and most is not None and own > most for own, most in pairs)
