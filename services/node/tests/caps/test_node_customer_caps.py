"""What a customer's own caps can't do: touch the count of another cap, or grow without a bound."""

import msgspec
import pytest

from tallymark import (
    Allowance,
    AsyncClient,
    BackpressureError,
    Cap,
    Draw,
    Event,
    Feature,
    InvalidRequestError,
)
from tallymark_protocol import limits
from tallymark_store.calls.customer_calls import CustomerCalls
from tallymark_store.fold import rules
from tallymark_store.ledger import ledger_digest, ledger_parts, restored_ledger
from tallymark_store.ledger.caps import counter, sources
from tallymark_store.ledger.caps.sources import AccountCaps, AlertLabel
from tallymark_store.ledger.caps.tables import digest_shape
from tallymark_store.replication import fitness

from .test_node_caps import MEMBER, at, site

__all__ = ["site"]
pytestmark = pytest.mark.ci

DAILY = Cap("daily", 100, "day")


def partition_of(site):
    return site.node._store.store.partitions[0]


def colliding(site, other, **fields):
    """Return a cap whose shape has the CRC-32 of another cap's.

    A CRC is linear, so this is Gaussian elimination.
    """
    uid = partition_of(site).judged.ledger.features[0].uid

    def cap_of(bits):
        value = "".join("ac"[bits >> index & 1] for index in range(48))
        return Cap("mine", None, "minute", where={"k": value}, if_missing="share", **fields)

    def reduced(change, bits):
        for known, known_bits in basis:
            if change ^ known < change:
                change, bits = change ^ known, bits ^ known_bits
        return change, bits

    basis, origin = [], digest_shape(cap_of(0), uid).checksum
    for index in range(48):
        change = digest_shape(cap_of(1 << index), uid).checksum ^ origin
        basis.append(reduced(change, 1 << index))
    found = cap_of(reduced(digest_shape(other, uid).checksum ^ origin, 0)[1])
    assert digest_shape(found, uid).checksum == digest_shape(other, uid).checksum
    return found


async def set_own(site, cap, account="acme", feature="api"):
    await site.client.caps.set(account, feature, cap, by_customer=True)


@pytest.mark.parametrize("per", [None, "member"])
async def test_a_cap_with_the_same_checksum_has_its_own_count(site, per):
    daily = msgspec.structs.replace(DAILY, per=per)
    await site.client.take("acme", "calls", 0)
    await set_own(site, colliding(site, daily, per=per, from_first_use=True))
    assert await site.take(1, member="ann")  # opens a window of one minute
    await site.define(daily)
    assert await site.take(99, member="ann")
    await site.go_to(at(3, 12, 10, 30))
    assert [(await site.take(value, member="ann")).cap for value in (2, 1, 1)] == ["daily", None, "daily"]


@pytest.mark.parametrize("has_checkpoint", [False, True])
async def test_counts_without_digests_run_to_the_end_of_their_windows(
    site, monkeypatch, tmp_path, has_checkpoint
):
    await site.stop()
    site._folder = tmp_path / "earlier"
    with monkeypatch.context() as earlier:
        earlier.setattr(fitness, "RULES_VERSION", rules.V13_EXACT_CAPS - 1)
        await site.start()
        await site.create()
        await site.define(DAILY, Cap("member", 90, "day", per="member"))
        assert await site.take(80, member="ann")
        await site.client.query_realtime("acme", "calls")
        partition = partition_of(site)
        parts = ledger_parts(partition.judged.ledger, partition.applied, partition.judged.last_append_ns)
        assert (partition.judged.rules.version, parts["ledger.counts"].itemsize) == (
            rules.V13_EXACT_CAPS - 1,
            40,
        )
        if has_checkpoint:
            await site.node._store.checkpointer.take()
    await site.go_to(at(3, 12, 11))
    await set_own(site, colliding(site, DAILY, from_first_use=True), "globex")
    assert partition_of(site).judged.rules.version == rules.VERSION
    assert [(await site.take(value, member=name)).cap for value, name in ((11, "ann"), (21, "bob"))] == [
        "member",
        "daily",
    ]
    assert await site.take(5, member="ann")
    assert await site.take(5, member="bob")
    if has_checkpoint:
        await site.node._store.checkpointer.take()
    await site.go_to(at(3, 12, 12))
    daily, member = await site.client.caps.list("acme")
    assert (daily.left, [(one.value, one.used) for one in member.values]) == (10, [("ann", 85), ("bob", 5)])
    await site.go_to(at(3, 13, 1))
    assert await site.take(90, member="ann")
    assert (await site.used())["daily"] == 90


async def test_the_rules_of_replaced_caps_are_freed(site, monkeypatch):
    monkeypatch.setattr(counter, "_REPLACED_BYTES_MIN", 50_000)
    await site.define(DAILY)
    amounts = {f"{number:0100}": 1 for number in range(100)}
    assert await site.take(70, "globex")
    for amount in range(1, 30):
        await set_own(site, Cap("mine", amount, "day", per="member", amounts=amounts))
        assert partition_of(site).judged.ledger.caps._rules.size < 100_000
    assert [(await site.take(value, "globex")).cap for value in (31, 30)] == ["daily", None]


async def test_a_customers_caps_of_all_features_are_limited(site, monkeypatch):
    monkeypatch.setattr(limits, "CUSTOMER_CAPS_BYTES_MAX", 15_000)
    monkeypatch.setattr(limits, "CUSTOMER_CAPS_PER_MAX", 2)
    await site.client.metrics.create(
        msgspec.structs.replace(await site.client.metrics.get("calls"), code="texts")
    )
    await site.client.features.create(Feature("sms", [Draw("texts")], Allowance(10)))
    large = Cap("large", 1, "day", per="member", amounts={f"{number:0100}": 1 for number in range(100)})
    await set_own(site, large)
    with pytest.raises(InvalidRequestError, match="15,000 bytes"):
        await set_own(site, large, feature="sms")
    await set_own(site, large, "globex", "sms")
    await site.client.caps.set("acme", "sms", large)
    await set_own(site, Cap("small", 1, "hour", per="member"), feature="sms")
    with pytest.raises(InvalidRequestError, match="at most 2 caps with per"):
        await set_own(site, Cap("third", 1, "week", per="member"))


async def test_the_counts_of_a_customers_cap_are_limited_and_end_with_it(site, monkeypatch):
    monkeypatch.setattr(limits, "CUSTOMER_VALUES_MAX", 10)
    await site.define(MEMBER)
    await set_own(site, Cap("same", 5, "hour", per="member"))
    await set_own(site, Cap("prompt", 5, "month", per="prompt"))
    await site.client.ingest(
        [
            Event("acme", "calls", properties={"member": str(one), "prompt": f"{one:0256}"})
            for one in range(50)
        ]
    )

    async def value_counts():
        return {one.cap.code: one.value_count for one in await site.client.caps.list("acme")}

    assert await value_counts() == {"member": 50, "same": 50, "prompt": 2}
    for code in ("same", "prompt"):
        await site.client.caps.remove("acme", "api", code, by_customer=True)
    assert await value_counts() == {"member": 50}
    assert sum(site.counts.rows["end_ns"] == 0) == 3  # the two values, and their number


async def test_the_alerts_and_labels_of_a_customers_caps_are_limited(site, monkeypatch):
    monkeypatch.setattr(limits, "CUSTOMER_ALERTS_MAX", 3)
    monkeypatch.setattr(limits, "CUSTOMER_LABELS_MAX", 4)
    await site.define(Cap("member", 1, "day", per="member", alert_at_percent=[100]))
    for account in ("acme", "globex"):
        await set_own(site, Cap("mine", 1, "hour", per="member", alert_at_percent=[100]), account)

    async def named(code, account="acme"):
        return [one.cap_value for one in await site.client.list_alerts(account) if one.cap == code]

    for name in "abcde":
        await site.take(1, member=name)
    await site.take(1, "globex", member="z")
    assert (await named("mine"), await named("member"), await named("mine", "globex")) == (
        [*"abc"],
        [*"abcde"],
        ["z"],
    )
    await site.node._store.checkpointer.take()
    await site.go_to(at(3, 13, 11))
    for name in "afg":
        await site.take(1, member=name)
    assert (await named("mine"), await named("(customer)")) == ([*"acafg"], [None])
    partition = partition_of(site)
    state = partition.judged.ledger, partition.applied, partition.judged.last_append_ns
    assert ledger_digest(restored_ledger(ledger_parts(*state), 1), *state[1:]) == ledger_digest(*state)


@pytest.mark.parametrize("is_customers", [False, True])
def test_labels_with_the_same_digest_get_different_numbers(monkeypatch, is_customers):
    digest = sources.hashlib.blake2b(digest_size=8)
    monkeypatch.setattr(sources.hashlib, "blake2b", lambda *_, **__: digest)
    own = AccountCaps()
    labels = [AlertLabel(offset, 7, "member", value) for offset, value in enumerate(["ann", "bob", "ann"])]
    numbers = [own.add_label(one, is_customers=is_customers, has_v13_rules=True) for one in labels]
    assert [own.label(7, number).value for number in numbers] == ["ann", "bob", "ann"]
    first = own.encode(1)
    own.roll_back(1)
    assert own.encode(3) == first
    assert (b"ann" in first, b"bob" in first) == (True, False)
    own.erase(7, 3)
    assert b"ann" not in own.encode(4)


@pytest.mark.parametrize(
    ("name", "most"), [("CUSTOMER_CHANGES_MAX", 3), ("CUSTOMER_CHANGES_BYTES_MAX", 3_000)]
)
async def test_a_token_changes_its_caps_only_so_often(site, monkeypatch, name, most):
    monkeypatch.setattr(limits, name, most)
    amounts = {f"{number:0100}": 1 for number in range(10)}
    versions = [Cap("mine", amount, "day", per="member", amounts=amounts) for amount in range(4)]
    token = await site.client.keys.token("acme", sets_caps=True)
    async with AsyncClient(site.node.address, key=token) as customer:
        for cap in versions[:3]:
            await customer.caps.set("acme", "api", cap)
        with pytest.raises(BackpressureError, match="too often"):
            await customer.caps.set("acme", "api", versions[3])
    await set_own(site, versions[3], "globex")
    await site.client.caps.set("acme", "api", DAILY)
    assert [one.cap.amount for one in await site.client.caps.list("acme")] == [100, 2]
    await site.client.caps.remove("acme", "api", "mine", by_customer=True)
    assert [one.cap.amount for one in await site.client.caps.list("acme")] == [100]


def test_a_customers_hour_ends_and_is_forgotten(monkeypatch):
    monkeypatch.setattr(limits, "CUSTOMER_CHANGES_MAX", 1)
    calls, hour_ns = CustomerCalls(), 3_600 * 10**9
    first = calls.admit(1, 0)
    with pytest.raises(BackpressureError, match="in 1 seconds"):
        calls.admit(1, hour_ns - 1)
    assert calls.admit(1, hour_ns).latest is first.latest
    assert calls.admit(2, 3 * hour_ns).latest is not first.latest
    assert list(calls._customers) == [2]
