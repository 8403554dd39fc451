"""The format of an increment, and its names in the bucket. Pure.

::

    increments/000001/234/567                 the increment 1,234,567
    increments/000001/234/567.<writer>.<n>    a part of its records, in the format of `packed_records`
    increments/999999/999/999                 no increment, but the mark of format 15 (`format_marks`)
    replaced/<writer>                         asks a busy writer to stop
    question, answer, lacking.json            ask whether the writer lives (`questions`)
    upkeep.json                               the progress of verification and expiry (`upkeep`)

    0   8s   magic "TMINCREM"     12  u32  CRC-32C of the data format and the body
    8   u32  data format          16       body: `Increment`, MessagePack
"""

from __future__ import annotations

import enum
from typing import Annotated, Final

import google_crc32c
import msgspec

from tallymark_node.backup.format_marks import HEAD, INCREMENTS, MAGIC, with_head
from tallymark_node.backup.layout import DECODE_ERRORS, DamagedObjectError
from tallymark_runtime.cluster.records import Cluster
from tallymark_runtime.coordinator import KeyValue
from tallymark_runtime.data_format import check_format
from tallymark_store.replicas.log_feed import LogEnd

REPLACED: Final = "replaced"
PER_FOLDER: Final = 1_000

_Count = Annotated[int, msgspec.Meta(ge=0, lt=2**63 - 1)]


class WriterState(enum.StrEnum):
    """Says whether a writer may acknowledge changes that the bucket lacks. Only `AHEAD` may."""

    STARTING = "starting"  # it serves only after its next increment
    WAITING = "waiting"  # it serves with `backup_wait`
    AHEAD = "ahead"
    STOPPED = "stopped"


class Base(msgspec.Struct, frozen=True):
    """The full backup with which a restore begins."""

    backup: _Count  # its number
    taken_ns: _Count
    data_format: _Count
    after: _Count  # the restore goes on with the increments above this number


class Contents(msgspec.Struct, frozen=True):
    """The state that a restore up to an increment gives."""

    cluster: Cluster
    node_id: str
    secret_proof: bytes  # of the cluster secret that encrypts the keys (`encryption.proof`)
    cut_ns: _Count  # the time at which the server had this state, by the machine's clock
    revision: _Count  # the coordinator's
    ends: tuple[LogEnd, ...]  # by partition
    base: Base
    bytes_after_base: _Count  # of the records and keys since the increment that first named `base`
    records_after_base: _Count = 0
    part_count: _Count = 0  # of all increments so far, so that a listing shows a missing part
    incarnation: _Count = 0  # the coordinator's, which rises with each start on the writer's folder


class Records(msgspec.Struct, frozen=True, array_like=True):
    """Consecutive records of a partition, in the format of `packed_records`."""

    partition: _Count
    data: bytes


class Part(msgspec.Struct, frozen=True, array_like=True):
    """Such records in an object of their own."""

    partition: _Count
    serial: _Count  # the end of the object's name
    bytes: _Count
    crc32c: _Count


class Increment(msgspec.Struct, frozen=True, omit_defaults=True):
    """The changes since the previous increment. A claim has none, and repeats the previous `contents`."""

    number: _Count  # from 1 on
    writer: Annotated[str, msgspec.Meta(pattern=r"\A[0-9a-z-]{1,64}\Z")]
    state: WriterState
    claim: _Count  # the number of the writer's first increment
    previous_claim: _Count  # that of the writer before; 0: there was none
    contents: Contents | None  # None: the bucket has no restorable state
    has_all_keys: bool = False  # whether `keys` replaces all earlier keys; always so with a new base
    keys: tuple[KeyValue, ...] = ()  # the coordinator's new and changed keys, with encrypted secrets
    deleted_keys: tuple[bytes, ...] = ()
    records: tuple[Records, ...] = ()  # an increment has either these, or `parts`
    parts: tuple[Part, ...] = ()
    # Of a claim: an increment before it is damaged, and `contents` is the last state that can still be read.
    follows_damage: bool = False

    def apply_keys(self, keys: dict[bytes, KeyValue]) -> None:
        """Turn the keys as of the previous increment into the keys as of this one."""
        if self.has_all_keys:
            keys.clear()
        keys.update((item.key, item) for item in self.keys)
        for key in self.deleted_keys:
            keys.pop(key, None)


def name_of(number: int) -> str:
    """Return the name of an increment's object."""
    folder, last = divmod(number, PER_FOLDER)
    return f"{INCREMENTS}/{folder // PER_FOLDER:06d}/{folder % PER_FOLDER:03d}/{last:03d}"


def part_name(number: int, writer: str, serial: int) -> str:
    """Return the name of a part's object."""
    return f"{name_of(number)}.{writer}.{serial}"


def replaced_name(writer: str) -> str:
    """Return the name of the object that asks a writer to stop."""
    return f"{REPLACED}/{writer}"


def encode(increment: Increment) -> bytes:
    """Return an increment's bytes."""
    return with_head(msgspec.msgpack.encode(increment))


def decode(data: bytes, number: int) -> Increment:
    """Decode the object of the increment with a number.

    Raises:
        DamagedObjectError: the bytes are damaged, or are those of another increment.
        LaterFormatError: a later release has written the increment.
    """
    if len(data) < HEAD.size:
        raise damaged(number, "it is too short")
    magic, data_format, crc = HEAD.unpack_from(data)
    body = data[HEAD.size :]
    if magic != MAGIC or google_crc32c.extend(data_format, body) != crc:
        raise damaged(number, "its checksum is wrong")
    check_format(data_format, "the backup")
    try:
        increment = msgspec.msgpack.decode(body, type=Increment)
    except DECODE_ERRORS as error:
        raise damaged(number, str(error)) from None
    if not increment.previous_claim < increment.claim <= increment.number == number:
        raise damaged(number, "its numbers don't match its name")
    contents = increment.contents
    if contents is not None and (
        contents.base.after >= number or len(contents.ends) != contents.cluster.partition_count
    ):
        raise damaged(number, "it contradicts itself")
    return increment


def damaged(number: int, reason: str) -> DamagedObjectError:
    """Return the error for a damaged increment."""
    return DamagedObjectError.of(name_of(number), f"is damaged: {reason}")
