"""The names of accounts that a copy has: one number for a name, one name for a number, whatever happens to
the log's end.
"""

from __future__ import annotations

import random

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from tallymark_protocol.errors import RemoteProtocolError
from tallymark_protocol.values import account_names as rules
from tallymark_store.partition import account_names
from tallymark_store.partition.account_names import (
    AccountNames,
    NamesChange,
    decode_names,
    encode_names,
    page_of_names,
)
from tallymark_store.wal import RecordKind

from ..store_driver import BASE, Driver

COUNT = 4  # partitions
PARTITION = 2
NUMBERS = [
    number
    for number in range(rules.NAMED_MIN, rules.NAMED_MIN + 100)
    if rules.partition_of(number, COUNT) == PARTITION
]
# Few names and fewer hashes: names compete for numbers all the time.
NAMES = [f"n{i}".encode() for i in range(8)]
STEPS = st.lists(
    st.one_of(
        st.tuples(st.just("register"), st.lists(st.sampled_from(NAMES), min_size=1, max_size=4)),
        st.tuples(st.just("forget"), st.sampled_from(NAMES)),
        st.tuples(st.just("settle"), st.integers(0, 3)),
        st.tuples(st.just("demote"), st.none()),
        st.tuples(st.just("restart"), st.none()),
    ),
    max_size=40,
)


class Model:
    """What the names must be: every number that a name ever had in the folded log, and what is ahead."""

    def __init__(self) -> None:
        self.numbers: dict[bytes, int] = {}
        self.live: set[bytes] = set()

    def number_of(self, name: bytes) -> int:
        if name in self.numbers:
            return self.numbers[name]
        taken = set(self.numbers.values())
        return next(number for number in rules.numbers_of(name, COUNT) if number not in taken)

    def apply(self, change: NamesChange) -> None:
        for number, name in change.registered:
            assert self.numbers.setdefault(name, number) == number, "a name keeps its number"
            self.live.add(name)
        for number in change.forgotten:
            self.live -= {name for name, had in self.numbers.items() if had == number}


@given(STEPS)
@settings(max_examples=150, deadline=None)
def test_any_history_agrees_with_the_model(steps: list[tuple[str, object]]) -> None:
    """NAME-1: also for names of one hash, forgotten names, lost leaderships and restarts."""
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(rules, "first_number", lambda name: NUMBERS[int(name[1:]) % 3])
        patch.setattr(account_names, "_RECENT_MIN", 2)
        names, offset, folded = AccountNames(), 0, 0
        records: list[tuple[int, NamesChange]] = []  # the log
        for kind, given_ in steps:
            ahead = Model()
            for _, change in records:
                ahead.apply(change)
            change = None
            if kind == "register":
                assert isinstance(given_, list)
                fresh: dict[int, bytes] = {}
                for name in given_:
                    number, is_known = names.find(name, COUNT, fresh)
                    if not is_known:
                        fresh[number] = name
                change = NamesChange(list(fresh.items()))
            elif kind == "forget":
                assert isinstance(given_, bytes)
                number, is_known = names.find(given_, COUNT)
                assert is_known == (given_ in ahead.live)
                assert number == ahead.number_of(given_)
                change = NamesChange(forgotten=[number]) if is_known else None
            elif kind == "settle":
                assert isinstance(given_, int)
                folded = min(folded + given_, offset)
                names.advance(folded)
            elif kind == "demote":
                names.roll_back()
                records = [entry for entry in records if entry[0] < folded]
                offset = folded
            else:
                digest = names.digest()
                names = AccountNames.of_parts(names.parts())
                assert names.digest() == digest
                for at, later in records:
                    if at >= folded:
                        names.apply(later, at)
            if change is not None and change != NamesChange():
                records.append((offset, decode_names(encode_names(change))))
                names.apply(change, offset)
                offset += 1
        final, settled = Model(), Model()
        for at, change in records:
            final.apply(change)
            if at < folded:
                settled.apply(change)
        for name in NAMES:
            assert names.find(name, COUNT) == (final.number_of(name), name in final.live)
        for name, number in final.numbers.items():
            assert names.name_of(number) == (name.decode() if name in final.live else "")
        expected = sorted((name, settled.numbers[name]) for name in settled.live)
        assert page_of_names(names.table(), b"", b"", 100) == expected
        assert (
            page_of_names(names.table(), b"n", b"n3", 2) == [item for item in expected if item[0] > b"n3"][:2]
        )


def test_a_million_names_take_little_memory() -> None:
    """The text of a forgotten name is gone from memory and from checkpoints."""
    names = AccountNames()
    rng = random.Random(1)
    texts = [f"cus_{rng.getrandbits(80):020x}".encode() for _ in range(20_000)]
    for start in range(0, len(texts), 1_000):
        change = NamesChange([(rules.first_number(text), text) for text in texts[start : start + 1_000]])
        names.apply(change, start)
        names.advance(start + 1)
    names.apply(NamesChange(forgotten=[rules.first_number(texts[7])]), 20_000)
    names.advance(20_001)
    names.table()
    assert len(names) == 20_000
    assert names.memory_bytes < 60 * len(texts)
    assert texts[7] not in names.parts()["names.texts"]
    assert texts[8] in names.parts()["names.texts"]


@pytest.mark.parametrize("payload", [b"", b"\xff", b"\x81\xa3new\x01", b"\x81\xaaregistered\x01"])
def test_a_record_of_a_later_release_is_refused(payload: bytes) -> None:
    """A store that skipped the record would give the number to another name."""
    with pytest.raises(RemoteProtocolError, match="account names"):
        decode_names(payload)


def test_checkpoints_with_unsound_names_are_refused() -> None:
    """Offsets of texts that don't fit would give an account another one's name."""
    names = AccountNames()
    names.apply(NamesChange([(NUMBERS[0], b"acme"), (NUMBERS[1], b"zed")]), 0)
    names.advance(1)
    parts = names.parts()
    unsorted = parts["names.numbers"][::-1]  # type: ignore[call-overload]
    for changed in ({"names.texts": b"acmeze"}, {"names.numbers": unsorted}):
        with pytest.raises(ValueError, match="inconsistent"):
            AccountNames.of_parts(parts | changed)


def register(driver: Driver, *names: bytes) -> None:
    known = driver.partitions[0].judged.names
    change = NamesChange([(known.find(name, 1)[0], name) for name in names])
    driver.control(0, RecordKind.NAMES, encode_names(change), change, BASE)  # type: ignore[arg-type]


def test_names_survive_checkpoints_and_restarts() -> None:
    """The log has them, or the checkpoint; a copy that counts its log again has the same digest."""
    driver = Driver()
    driver.raise_rules(0, BASE)
    register(driver, b"acme", b"zed")
    driver.sync()
    number = rules.first_number(b"acme")
    digest = driver.partitions[0].digest()
    for take_checkpoint in (False, True):
        if take_checkpoint:
            driver.checkpoint(0)
            register(driver, b"late")
            driver.sync()
            digest = driver.partitions[0].digest()
        driver.crash()
        names = driver.partitions[0].judged.names
        assert (names.name_of(number), names.find(b"acme", 1)) == ("acme", (number, True))
        assert driver.partitions[0].digest() == digest
    assert names.find(b"late", 1)[1]


def test_uncommitted_names_end_with_the_leadership() -> None:
    """The record may be cut off the log, and another name may get the number."""
    driver = Driver()
    driver.raise_rules(0, BASE)
    driver.sync()
    register(driver, b"acme")
    partition = driver.partitions[0]
    assert partition.judged.names.find(b"acme", 1)[1]
    partition.demote()
    assert not partition.judged.names.find(b"acme", 1)[1]
