"""Calls reach the methods whose annotations name them."""

import pytest

from tallymark_protocol import messages as m
from tallymark_runtime.server.handlers import Handlers, handles


class Keys:
    @handles
    async def _read(self, call: m.KeyList | m.Subscribe):
        return call

    @handles
    async def _query(self, _: m.QueryCall, origin):
        return origin


async def test_a_call_reaches_the_handler_that_names_it_or_its_base_class():
    handlers = Handlers(Keys())
    assert await handlers.answer(m.KeyList(), "origin") == m.KeyList()
    assert await handlers.answer(m.QueryLatest(), "origin") == "origin"
    assert await handlers.answer(m.KeyRevoke("old")) is None
    assert await handlers.answer(m.SubscribeWithTerms(1, "pro")) is None  # a call of its own


def test_a_call_has_one_handler():
    with pytest.raises(AssertionError, match="KeyList has two handlers"):
        Handlers(Keys(), Keys())
