"""Files of named arrays: parts come back as they were written, and a damaged part is an error."""

from __future__ import annotations

import google_crc32c
import msgspec
import numpy as np
import pytest

from tallymark_store.checkpoints import container
from tallymark_store.partition.dedup.id_index import ENTRY_DTYPE

PARTS: dict[str, container.Section] = {
    "bytes": b"some bytes",
    "nothing": b"",
    "table": np.arange(12, dtype=np.int64).reshape(3, 4),
    "empty": np.zeros((0, 8), dtype=np.int64),
    "records": np.array([(1, 2, 3, 4), (2**64 - 1, 6, 7, -8)], dtype=ENTRY_DTYPE),
    "strided": np.arange(10, dtype=np.uint32)[::3],
    "flags": np.array([True, False]),
}


def encoded(parts: dict[str, container.Section] = PARTS) -> np.ndarray:
    return np.frombuffer(b"".join(bytes(part) for part in container.encode(parts)), dtype=np.uint8)


def decode(data: np.ndarray) -> dict[str, container.Section]:
    parts, _ = container.read_parts(lambda position, length: data[position : position + length], len(data))
    return parts


def test_parts_come_back_as_they_were() -> None:
    """Values, types and shapes are the same, and the arrays can be written to."""
    found = decode(encoded())
    assert list(found) == list(PARTS)
    for name, part in PARTS.items():
        back = found[name]
        if isinstance(part, bytes):
            assert back == part
            continue
        assert isinstance(back, np.ndarray)
        assert back.dtype == part.dtype
        assert back.shape == part.shape
        assert (back == part).all()
        assert back.flags.writeable


def test_small_parts_are_joined_and_large_ones_are_not_copied() -> None:
    """A checkpoint of a small partition takes one write."""
    assert len(container.encode(PARTS)) == 1
    large = np.arange(100_000)
    parts = {"before": b"a", "large": large, "long": bytes(100_000), "after": np.arange(3)}
    assert np.shares_memory(container.encode(parts)[1], large)
    assert [bytes(part) for part in decode(encoded(parts)).values()] == [
        bytes(part) for part in parts.values()
    ]


def test_every_flipped_bit_is_found() -> None:
    """A flipped bit in any byte of the file is an error."""
    whole = encoded()
    for position in range(len(whole)):
        bad = whole.copy()
        bad[position] ^= 1 << (position % 8)
        with pytest.raises(container.ContainerError):
            decode(bad)


def test_every_cut_is_found() -> None:
    """A file that ends too early is no smaller file."""
    whole = encoded({"a": b"12345", "b": np.arange(3)})
    for length in range(len(whole)):
        with pytest.raises(container.ContainerError):
            decode(whole[:length])


def test_arrays_may_be_read_later() -> None:
    """An array is read straight into its destination, and damage of it is found only then."""
    large = np.arange(600_000, dtype=np.int64).reshape(-1, 4)  # several pieces
    whole = encoded({"large": large, "small": b"1"})

    def read(position: int, length: int) -> np.ndarray:
        return whole[position : position + length]

    parts, left = container.read_parts(read, len(whole), later={"large", "no such part"})
    assert (list(parts), list(left)) == (["small"], ["large"])
    target = np.zeros((len(large) + 1, 4), dtype=np.int64)
    left["large"].read_to(target[:-1])
    assert (target[:-1] == large).all()
    assert not target[-1].any()
    whole = whole.copy()
    whole[len(whole) // 2] ^= 1
    parts, left = container.read_parts(read, len(whole), later={"large"})
    with pytest.raises(container.ContainerError, match="large"):
        left["large"].read_to(target[:-1])
    with pytest.raises(container.ContainerError):
        container.read_parts(read, len(whole) - 2, later={"large"})


@pytest.mark.parametrize(
    "entries",
    [
        {"not": "a list"},
        [["x", "<i8", [3], 8, 0]],
        [["x", "no type", [1], 0, 0]],
        [["x", None, [], -5, 0]],
    ],
    ids=["no list", "wrong shape", "wrong type", "negative length"],
)
def test_a_header_that_makes_no_sense_is_an_error_of_the_file(entries: object) -> None:
    """The header's checksum may be right all the same."""
    header = msgspec.msgpack.encode(entries)
    head = container._HEAD.pack(b"TMKFILE1", len(header), google_crc32c.value(header))
    data = np.frombuffer(head + header + bytes(8), dtype=np.uint8)
    with pytest.raises(container.ContainerError):
        decode(data)
