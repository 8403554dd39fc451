"""Questions about names of accounts, as a gateway passes them on."""

from __future__ import annotations

import pytest

from tallymark_ingest.accounts.names import AccountNames
from tallymark_protocol.errors import ErrorCode, UnavailableError
from tallymark_protocol.messages import AccountList, AccountNumbers


async def test_a_store_that_left_is_no_final_answer():
    """The gateway closes its own connection to the store.

    Callers would take names, and their events, for refused.
    """

    async def closed(*_):
        raise UnavailableError("the client is closed", code=ErrorCode.CLOSED, retriable=False)

    names = AccountNames(4, closed)
    found = await names.numbers(AccountNumbers(["acme"], registers=True))
    assert [item.error.retriable for item in found.unanswered] == [True]
    with pytest.raises(UnavailableError, match="has left") as caught:
        await names.list(AccountList())
    assert caught.value.retriable
