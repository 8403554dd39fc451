"""Versions of a load: every order of the calls about two of them, late calls, and what early releases say and
have stored.
"""

from __future__ import annotations

import random

import msgspec
import pytest

from tallymark_ingest.definitions.metrics import MetricsAdmin
from tallymark_ingest.history.loads import LoadAdmin
from tallymark_protocol.definitions.loads import is_part, version_code
from tallymark_protocol.errors import (
    AlreadyExistsError,
    ErrorCode,
    InvalidRequestError,
    NotFoundError,
    TallymarkError,
    UnavailableError,
)
from tallymark_protocol.limits import LOAD_VERSIONS_MAX
from tallymark_protocol.messages import LoadApply, LoadCreate, LoadDiscard, LoadRevert
from tallymark_protocol.model import AggType, MetricSchema
from tallymark_protocol.wire.codec import decode_call
from tallymark_runtime.cluster.records import Load, load_key, metric_key, metric_of
from tallymark_runtime.coordinator import MemoryCoordinator
from tallymark_runtime.system.clock import ManualClock

CALLS = ("begin", "complete", "apply", "revert", "discard")
KINDS = {NotFoundError: "gone", InvalidRequestError: "refused"}


def code(number):
    return version_code("cost", f"{number:016x}")


class Loads:
    """The load "aws" of a metric, at a gateway of its own."""

    def __init__(self):
        self.coordinator = MemoryCoordinator(ManualClock())
        self.admin = LoadAdmin(self.coordinator, ManualClock(), random.Random(1))

    async def start(self):
        await MetricsAdmin(self.coordinator).create(MetricSchema(code="cost", agg_type=AggType.SUM))
        return self

    async def call(self, message):
        admin = self.admin
        methods = {
            LoadCreate: admin.create,
            LoadApply: admin.apply,
            LoadRevert: admin.revert,
            LoadDiscard: admin.discard,
        }
        return (await methods[type(message)](message)).loads[0]

    async def do(self, name, number=None):
        """Carry out a call about a version, or (None) one that names none. Return what became of it."""
        version = "" if number is None else code(number)
        message = {
            "begin": LoadCreate("cost", "aws", True, version),
            "complete": LoadCreate("cost", "aws", False, version),
            "apply": LoadApply("cost", "aws", version),
            "revert": LoadRevert("cost", "aws", version),
            "discard": LoadDiscard("cost", "aws", version),
        }[name]
        try:
            await self.call(message)
        except TallymarkError as error:
            return KINDS[type(error)]
        return "done"

    async def stored(self):
        """Return the versions by their numbers, each with its state, as the coordinator has them."""
        item = await self.coordinator.get(load_key("cost", "aws"))
        load = None if item is None else msgspec.msgpack.decode(item.value, type=Load)
        metrics = [metric_of(one) for one in (await self.coordinator.range(metric_key(""))).items]
        by_uid = {one.uid: one.schema.code for one in metrics}
        counting = [by_uid[part.uid] for one in metrics for part in one.parts]
        assert {one for one in by_uid.values() if is_part(one)} == set(load.codes if load else ())
        found = []
        if load is not None and load.code:
            found.append((load.code, "counts" if counting else "reverted"))
            assert counting in ([], [load.code])
        if load is not None:
            found += [(one.code, "staged" if one.is_complete else "incomplete") for one in load.staged]
        return [(int(name[-16:], 16), state) for name, state in found]


class Model:
    """The versions of a load, the oldest first, and what each call makes of them."""

    def __init__(self, versions=()):
        self.versions = dict(versions)

    def do(self, name, number):
        states = self.versions
        applied = next((one for one, state in states.items() if state in ("counts", "reverted")), None)
        if name == "begin":
            states.setdefault(number, "incomplete")
            return "done"
        if not states:
            return "gone"
        if number is None:
            complete = [one for one, state in states.items() if state == "staged"]
            number = {
                "apply": [applied, *complete][-1],
                "revert": applied,
                "discard": list(states)[-1],
            }[name]
            if number is None:
                return "refused"
        if number not in states:
            return "gone"
        if name == "complete":
            if states[number] == "incomplete":
                states[number] = "staged"
            return "done"
        if states[number] == {"apply": "incomplete", "discard": "counts"}.get(name):
            return "refused"
        older = list(states)[: list(states).index(number)]
        if name == "apply":
            self.versions = {one: states[one] for one in states if one not in older} | {number: "counts"}
        elif name == "revert":
            if states[number] in ("incomplete", "staged"):
                return "refused"
            states[number] = "reverted"
        else:
            ended = [one for one in (*older, number) if states[one] != "counts"]
            self.versions = {one: state for one, state in states.items() if one not in ended}
        return "done"


@pytest.mark.ci
async def test_every_order_of_calls_about_two_versions():
    """A state is all that the next call depends on, so each call in each state that can be reached is each
    order of calls.
    """
    calls = [(name, number) for name in CALLS for number in (1, 2)]
    calls += [("apply", None), ("revert", None), ("discard", None)]
    ways = {(): []}  # by state the calls that lead to it
    new = [()]
    while new:
        state = new.pop()
        for call in calls:
            loads, model = await Loads().start(), Model(state)
            for earlier in ways[state]:
                await loads.do(*earlier)
            assert await loads.do(*call) == model.do(*call), (ways[state], call)
            found = await loads.stored()
            assert found == list(model.versions.items()), (ways[state], call)
            if tuple(found) not in ways:
                ways[tuple(found)] = [*ways[state], call]
                new.append(tuple(found))
    # None, one in four states, or two, of which the later one is staged or incomplete; each in both orders.
    assert len(ways) == 1 + 2 * 4 + 2 * 4 * 2


@pytest.mark.parametrize(
    ("known", "since", "late"),
    [
        (["apply", "revert"], ["apply", "revert"], LoadApply),
        (["apply"], ["revert", "apply"], LoadRevert),
        (["apply", "revert"], ["apply", "revert"], LoadDiscard),
    ],
)
async def test_a_call_that_comes_late_undoes_nothing(known, since, late):
    """Its caller has given up, and has applied and reverted the load since.

    The call names the load as the caller knew it.
    """
    loads = await Loads().start()
    for name in ("begin", "complete", *known):
        assert await loads.do(name, 1) == "done"
    found = (await loads.admin.loads_of("cost"))[0]
    for name in since:
        assert await loads.do(name, 1) == "done"
    before = await loads.stored()
    with pytest.raises(UnavailableError) as caught:
        await loads.call(late("cost", "aws", code(1), found.changed_at_ns))
    assert (caught.value.code, caught.value.retriable) == (ErrorCode.CHANGED, False)
    assert await loads.stored() == before


async def test_only_the_last_versions_are_kept():
    """The oldest staged one goes first, and never the one that counts."""
    loads = await Loads().start()
    for number in range(1, LOAD_VERSIONS_MAX + 4):
        await loads.do("begin", number)
        await loads.do("complete", number)
        if number == 2:
            await loads.do("apply", number)
    kept = [(number, "staged") for number in range(4, LOAD_VERSIONS_MAX + 4)]
    assert await loads.stored() == [(2, "counts"), *kept]


def of_early_client(*fields):
    """Return a call as a client sends it that knows no versions."""
    return decode_call(msgspec.msgpack.encode(fields))


async def test_calls_of_early_clients_mean_what_they_did():
    """They begin a version that is complete at once, and apply the newest one.

    An incomplete version is none of theirs.
    """
    loads = await Loads().start()
    first = await loads.call(of_early_client("load_create", "cost", "aws"))
    assert await loads.call(of_early_client("load_create", "cost", "aws", False)) == first
    assert first.staged_code
    applied = await loads.call(of_early_client("load_apply", "cost", "aws"))
    assert (applied.code, applied.staged_code, applied.state) == (first.staged_code, "", "applied")
    with pytest.raises(AlreadyExistsError, match="was applied already"):
        await loads.call(of_early_client("load_create", "cost", "aws"))
    await loads.do("begin", 1)
    second = await loads.call(of_early_client("load_create", "cost", "aws", True))
    assert (second.code, second.state) == (first.staged_code, "applied")
    await loads.do("begin", 2)
    applied = await loads.call(of_early_client("load_apply", "cost", "aws"))
    assert (applied.code, applied.staged_code) == (second.staged_code, "")
    assert (await loads.call(of_early_client("load_revert", "cost", "aws"))).state == "reverted"
    await loads.call(of_early_client("load_discard", "cost", "aws"))
    assert await loads.stored() == []


class EarlyLoad(msgspec.Struct, frozen=True):
    """A load as releases without versions know it."""

    name: str
    created_ns: int
    metric_uid: int
    code: str = ""
    staged_code: str = ""
    changed_ns: int = 0


async def test_a_gateway_of_an_early_release_loses_nothing_that_counts():
    """It writes a load anew without the versions that it doesn't know.

    The newest complete one is left, and the one that counts.
    """
    loads = await Loads().start()
    for name, number in (
        ("begin", 1),
        ("complete", 1),
        ("apply", 1),
        ("begin", 2),
        ("complete", 2),
        ("begin", 3),
    ):
        assert await loads.do(name, number) == "done"
    key = load_key("cost", "aws")
    item = await loads.coordinator.get(key)
    early = msgspec.msgpack.decode(item.value, type=EarlyLoad)
    assert (early.code, early.staged_code) == (code(1), code(2))
    await loads.coordinator.put(key, msgspec.msgpack.encode(early))
    found = (await loads.admin.loads_of("cost"))[0]
    assert (found.code, found.state, [one.code for one in found.versions]) == (code(1), "applied", [code(2)])
    assert await loads.do("complete", 3) == "gone"  # whoever fills it is told
    assert await loads.do("apply", 2) == "done"
    assert (await loads.admin.loads_of("cost"))[0].code == code(2)


async def test_a_version_has_the_code_of_its_metric():
    """A caller can't have other metrics' events, or metrics, taken for a version."""
    loads = await Loads().start()
    for wrong in ("cost", "0" * 16, version_code("other", "0" * 16), code(1)[:-1], code(1)[:-1] + "X"):
        with pytest.raises(InvalidRequestError, match="not a valid code for a load version"):
            await loads.call(LoadCreate("cost", "aws", True, wrong))
