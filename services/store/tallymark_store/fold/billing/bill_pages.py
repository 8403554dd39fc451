"""Encodes closed bills: as compressed pages for the log, and as month records (ADR 36).

The values of free dimensions are stored separately from their bill, so that an erasure can remove them
without touching any quantity.
"""

from __future__ import annotations

import zlib
from collections.abc import Callable, Iterable, Mapping, Sequence
from typing import Any, NamedTuple

import msgspec

from tallymark_protocol.messages import BillInfo, GroupValue, LineSource, Row, UsageLine
from tallymark_store.fold.erased_accounts import ERASED_TEXT

Texts = dict[int, list[str]]  # the values of free dimensions, by account


class Page(msgspec.Struct, frozen=True, array_like=True):
    """A compressed batch of closed bills of one month."""

    data: bytes  # the compressed `LineSource`s and bills
    texts: bytes  # compressed `Texts`; `data` refers to each value by its index in the account's list
    closed_ns: int = 0


class _BillHead(msgspec.Struct, array_like=True, gc=False):
    """The first fields of a `BillInfo`. Decoding them skips the lines."""

    account_id: int
    month: int
    start_ns: int
    end_ns: int


class EncodedBill(NamedTuple):
    """A closed bill, encoded as month records."""

    account: int
    start_ns: int
    end_ns: int
    record: bytes  # the time of the closing, the `LineSource`s, and the bill
    texts: bytes  # the bill's end, and its values of free dimensions; empty if there are none


_encode = msgspec.msgpack.Encoder().encode
_decode_page = msgspec.msgpack.Decoder(tuple[msgspec.Raw, list[msgspec.Raw]]).decode
_decode_head = msgspec.msgpack.Decoder(_BillHead).decode
_decode_texts = msgspec.msgpack.Decoder(Texts).decode
_decode_record = msgspec.msgpack.Decoder(tuple[int, msgspec.Raw, BillInfo]).decode
_decode_sources = msgspec.msgpack.Decoder(list[LineSource]).decode
_decode_texts_record = msgspec.msgpack.Decoder(tuple[int, list[str]]).decode


def encode_page(
    sources: list[LineSource], bills: Sequence[BillInfo], is_erased: Callable[[int], bool]
) -> Page:
    """Encode bills as a page. Account names and adjustments are left out."""
    free = {source.uid: source.free for source in sources if any(source.free)}
    texts: Texts = {}
    stored = []
    for bill in bills:
        usage, features = bill.usage, bill.features
        if free or any(line.contributions for line in usage):
            own = texts.setdefault(bill.account_id, [])
            indexes = {text: str(index) for index, text in enumerate(own)}
            usage = [
                _line_without_texts(line, free.get(line.uid), indexes)
                if line.groups or line.contributions
                else line
                for line in usage
            ]
            own[:] = indexes
        if any(line.contributions for line in features):
            features = [_without_account_names(line) for line in features]
        plans = bill.plans if bill.keeps_plans else []
        if any(line.account for line in plans):
            plans = [msgspec.structs.replace(line, account="") for line in plans]
        period = bill.month, bill.start_ns, bill.end_ns
        stored.append(
            BillInfo(
                bill.account_id,
                *period,
                "closed",
                usage,
                features,
                plans=plans,
                keeps_plans=bill.keeps_plans,
                balances=bill.balances,
                has_only_balances=bill.has_only_balances,
            )
        )
    texts = {account: own for account, own in texts.items() if own and not is_erased(account)}
    return Page(zlib.compress(_encode((sources, stored)), 1), _compress_texts(texts))


def _line_without_texts(line: UsageLine, free: list[bool] | None, indexes: dict[str, str]) -> UsageLine:
    if free and line.groups:
        groups = replace_free_values(
            line.groups, free, lambda text: indexes.setdefault(text, str(len(indexes)))
        )
        line = msgspec.structs.replace(line, groups=groups)
    named: UsageLine = _without_account_names(line)
    return named


def _without_account_names(line: Any) -> Any:
    if not line.contributions:
        return line
    return msgspec.structs.replace(
        line, contributions=[msgspec.structs.replace(one, account="") for one in line.contributions]
    )


def replace_free_values(rows: Iterable[Any], free: list[bool], replace: Callable[[str], str]) -> list[Any]:
    """Return copies of the rows, with `replace` applied to the free dimensions' values in `row.group`."""
    indexes, known, found = (
        [index for index, is_free in enumerate(free) if is_free],
        dict[str, GroupValue](),
        [],
    )
    for row in rows:
        group = row.group.copy()
        for index in indexes:
            if not (value := group[index]).kind:
                if (other := known.get(value.value)) is None:
                    other = known[value.value] = GroupValue(0, replace(value.value))
                group[index] = other
        found.append(msgspec.structs.replace(row, group=group))
    return found


def _compress_texts(texts: Texts) -> bytes:
    return zlib.compress(_encode(texts), 1) if texts else b""


def _decompress_texts(page: Page) -> Texts:
    found: Texts = _decode_texts(zlib.decompress(page.texts)) if page.texts else {}
    return found


def filter_page_texts(page: Page, keeps: Callable[[int], bool]) -> Page:
    """Return a copy of the page that has free dimension values only for the accounts that `keeps` accepts."""
    texts = {account: own for account, own in _decompress_texts(page).items() if keeps(account)}
    return msgspec.structs.replace(page, texts=_compress_texts(texts))


def encoded_bills(page: Page) -> list[EncodedBill]:
    """Return the bills of a page, in its order."""
    (sources, bills), texts = _decode_page(zlib.decompress(page.data)), _decompress_texts(page)
    found = []
    for bill in bills:
        head = _decode_head(bill)
        own = _encode((head.end_ns, texts[head.account_id])) if head.account_id in texts else b""
        record = _encode((page.closed_ns, sources, bill))
        found.append(EncodedBill(head.account_id, head.start_ns, head.end_ns, record, own))
    return found


class BillDecoder:
    """Decodes the month records of closed bills.

    Attributes:
        sources: the `LineSource` of every line decoded so far, by metric uid.
    """

    def __init__(self) -> None:
        self.sources: dict[int, LineSource] = {}
        # A cache by encoded list of `LineSource`s, which many bills have in common: `LineSource.free` by
        # metric uid. Metrics without free dimensions are omitted.
        self._free: dict[bytes, dict[int, list[bool]]] = {}

    def bill(self, records: Iterable[bytes], texts: Iterable[bytes], end_ns: int) -> BillInfo | None:
        """Decode the bill that ends at `end_ns` from an account's records of one month."""
        for closed_ns, sources, bill in map(_decode_record, records):
            if bill.end_ns == end_ns:
                usage = bill.usage
                if free := self._free_dimension_flags(bytes(sources)):
                    usage = _restore_free_values(
                        usage, free, dict(map(_decode_texts_record, texts)).get(end_ns)
                    )
                return msgspec.structs.replace(bill, usage=usage, closed_ns=closed_ns)
        return None

    def _free_dimension_flags(self, encoded: bytes) -> dict[int, list[bool]]:
        if encoded not in self._free:
            sources = _decode_sources(encoded)
            for source in sources:
                self.sources.setdefault(source.uid, source)
            self._free[encoded] = {one.uid: one.free for one in sources if any(one.free)}
        return self._free[encoded]


def _restore_free_values(
    lines: list[UsageLine], free: Mapping[int, list[bool]], texts: list[str] | None
) -> list[UsageLine]:
    def text_of(index: str) -> str:
        return f"{ERASED_TEXT}.{index}" if texts is None else texts[int(index)]

    def groups_of(line: UsageLine) -> list[Row]:
        return replace_free_values(line.groups or (), free[line.uid], text_of)

    return [
        msgspec.structs.replace(line, groups=groups_of(line)) if line.groups and line.uid in free else line
        for line in lines
    ]
