"""Metrics and features that are changed or deleted by calls which come late: they change only what their
callers have read.
"""

from __future__ import annotations

import random
from types import SimpleNamespace

import msgspec
import pytest

from tallymark_ingest.cluster.keys import KeyAdmin
from tallymark_ingest.definition_calls import DefinitionCalls
from tallymark_ingest.history.loads import LoadAdmin
from tallymark_ingest.leaders import Leaders
from tallymark_protocol.errors import ErrorCode, NotFoundError, UnavailableError
from tallymark_protocol.messages import (
    FeatureCreate,
    FeatureDelete,
    FeatureList,
    FeatureUpdate,
    Found,
    KeyCreate,
    KeyList,
    KeyRequire,
    KeyRevoke,
    MetricCreate,
    MetricDelete,
    MetricList,
    MetricUpdate,
)
from tallymark_protocol.model import Feature, MetricSchema
from tallymark_protocol.wire.codec import decode_call
from tallymark_runtime.coordinator import MemoryCoordinator
from tallymark_runtime.system.clock import ManualClock

from .ingest_helpers import answering


def definition_calls(coordinator):
    """Return a function that answers the calls, in a cluster without stores."""
    leaders = Leaders(SimpleNamespace(nodes=SimpleNamespace(addresses=lambda _: [])), partition_count=0)
    loads = LoadAdmin(coordinator, ManualClock(), random.Random(1))
    core = SimpleNamespace(metrics_revision=0)
    return answering(DefinitionCalls(coordinator, leaders, core, loads, subscribers=None, connected=None))


class Metrics:
    """Calls about the metric "x"."""

    create, update, delete = MetricCreate, MetricUpdate, MetricDelete

    def __init__(self):
        self.answer = definition_calls(MemoryCoordinator(ManualClock()))

    def described(self, text):
        return MetricSchema(code="x", description=text)

    async def read(self):
        """Return what a caller reads before a change: the version, and the description."""
        (info,) = (await self.answer(MetricList())).metrics
        return Found(info.uid, info.version), info.schema.description


class Features:
    """Calls about the feature "x"."""

    create, update, delete = FeatureCreate, FeatureUpdate, FeatureDelete

    def __init__(self):
        self.answer = definition_calls(MemoryCoordinator(ManualClock()))

    def described(self, text):
        return Feature("x", description=text)

    async def read(self):
        """Return what a caller reads before a change: the version, and the description."""
        result = await self.answer(FeatureList())
        return result.found["x"], result.features[0].description


@pytest.fixture(params=[Metrics, Features])
def calls(request):
    return request.param()


async def test_a_late_change_undoes_no_newer_one(calls):
    """Whoever still waits for the change reads again. A change that is made already is no error."""
    answer = calls.answer
    await answer(calls.create(calls.described("first")))
    found, _ = await calls.read()
    await answer(calls.update(calls.described("second"), found))
    with pytest.raises(UnavailableError) as caught:
        await answer(calls.update(calls.described("late"), found))
    assert (caught.value.code, caught.value.retriable) == (ErrorCode.CHANGED, False)
    await answer(calls.update(calls.described("second"), found))
    newer, text = await calls.read()
    assert (text, newer.uid, newer.version) == ("second", found.uid, found.version + 1)


async def test_a_late_deletion_leaves_what_was_created_anew(calls):
    """A late change leaves it, too, though both have version 1."""
    answer = calls.answer
    await answer(calls.create(calls.described("first")))
    found, _ = await calls.read()
    await answer(calls.delete("x", found))
    await answer(calls.create(calls.described("anew")))
    with pytest.raises(NotFoundError, match="recreated"):
        await answer(calls.delete("x", found))
    with pytest.raises(UnavailableError):
        await answer(calls.update(calls.described("late"), found))
    with pytest.raises(UnavailableError):
        await answer(calls.update(calls.described("late"), Found()))  # its caller has found nothing
    assert (await calls.read())[1] == "anew"


async def test_calls_of_early_clients_change_whatever_there_is(calls):
    """They name no version."""
    await calls.answer(calls.create(calls.described("first")))
    for message in (calls.update(calls.described("second")), calls.delete("x")):
        tag, *values = msgspec.msgpack.decode(msgspec.msgpack.encode(message))
        found = message.__struct_fields__.index("found")
        assert values[found] is None
        fields = [tag, *values[:found]]
        await calls.answer(decode_call(msgspec.msgpack.encode(fields)))
    with pytest.raises(NotFoundError):
        await calls.answer(calls.delete("x"))


async def test_late_calls_about_keys_undo_no_newer_ones():
    """A key that was made anew isn't revoked, and a cluster that asks for keys isn't opened to everybody."""

    async def no_numbers(names):
        assert names == []
        return []

    admin = KeyAdmin(MemoryCoordinator(ManualClock()), ManualClock(), no_numbers, has_admin_key=lambda: True)
    call = answering(admin)

    await call(KeyCreate("report", bytes(32), ["read"]))
    known = (await call(KeyList())).revision
    await call(KeyRevoke("report", known))
    await call(KeyCreate("report", b"x" * 32, ["read"]))
    with pytest.raises(NotFoundError, match="recreated"):
        await call(KeyRevoke("report", known))
    await call(KeyRequire(True, known))
    with pytest.raises(UnavailableError) as caught:
        await call(KeyRequire(False, known))
    assert (caught.value.code, caught.value.retriable) == (ErrorCode.CHANGED, False)
    found = await call(KeyList())
    assert ([key.name for key in found.keys], found.required) == (["report"], True)
    await call(KeyRequire(False))  # as early clients call
    assert not (await call(KeyList())).required
