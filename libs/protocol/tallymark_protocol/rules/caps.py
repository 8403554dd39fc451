"""Checks the arguments of calls about an account's caps. Pure."""

from __future__ import annotations

from tallymark_protocol import limits
from tallymark_protocol.definitions.caps import check_cap, check_cap_code
from tallymark_protocol.errors import InvalidRequestError
from tallymark_protocol.messages import CapCall, CapList
from tallymark_protocol.periods.zones import TIME_END_NS


def check_cap_call(call: CapCall) -> None:
    """Check a call by itself. Raises InvalidRequestError."""
    if isinstance(call, CapList):
        if not 0 <= call.limit <= limits.CAP_VALUES_LISTED_MAX:
            raise InvalidRequestError(f"limit must be 0 to {limits.CAP_VALUES_LISTED_MAX:,}")
        if call.value is not None and not 1 <= len(call.value.encode()) <= limits.PROPERTY_VALUE_BYTES_MAX:
            raise InvalidRequestError(f"a value has 1 to {limits.PROPERTY_VALUE_BYTES_MAX:,} bytes")
        return
    check_cap_code(call.code)
    if call.cap is not None:
        check_cap(call.cap)
    if (
        call.code != (call.code if call.cap is None else call.cap.code)
        or not 0 <= call.expires_ns < TIME_END_NS
    ):
        raise InvalidRequestError("the code differs from the cap's, or the expiry is no instant")
