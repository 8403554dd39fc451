"""The messages between the server and a file worker process: MessagePack, each with a length prefix."""

from __future__ import annotations

import struct
from typing import Any, Final

import msgspec

from tallymark import MetricSchema
from tallymark_api.uploads.documents import FileLoaded, FileLook, FileParams
from tallymark_documents.problems import Problem

LENGTH: Final = struct.Struct("<I")  # of a message that follows


class FileToRead(msgspec.Struct, frozen=True, tag=True):
    """A file to read. Its bytes follow."""

    params: FileParams
    size: int
    schemas: list[MetricSchema]  # all metrics
    covered: list[str] | None  # the metrics that the sender's key covers; None: all
    names_accounts: bool  # whether the answer has the file's accounts
    now_ns: int  # by the server's clock


class FileRead(msgspec.Struct, frozen=True, tag=True):
    """What a file has."""

    look: FileLook
    accounts: list[int | str] | None  # None: nobody asked
    new: list[MetricSchema]  # metrics that the file needs, and the cluster lacks
    metrics: list[str]  # that the file is about, also where it has no row for them


class Way(msgspec.Struct, frozen=True):
    """How a worker process connects to the cluster as a node."""

    addresses: list[str]  # of gateways
    inside: dict[str, str]  # where nodes reach other nodes that applications reach elsewhere
    credential: str
    # The authority, the node's certificate and its key; None: nothing is encrypted.
    files: tuple[str, str, str] | None


class FileToLoad(msgspec.Struct, frozen=True, tag=True):
    """Store the events of the file that was read."""

    way: Way
    codes: dict[str, str] | None  # the loads that the events of each metric go into; None: they count at once
    applied: list[str]  # the metrics whose load counts already


class FileStored(msgspec.Struct, frozen=True, tag=True):
    """The file's events are in the log."""

    done: FileLoaded
    rejected: int  # rows that aren't stored
    refused: Problem | None  # says so


class Failed(msgspec.Struct, frozen=True, tag=True):
    """The file can't be read or stored."""

    problem: Problem
    trace: str = ""  # for the server's log: of a fault that isn't the file's


Message = FileToRead | FileRead | FileToLoad | FileStored | Failed
_encoder: Final = msgspec.msgpack.Encoder()
_decoder: Final = msgspec.msgpack.Decoder(Message)


def encoded(message: Message) -> bytes:
    """Return a message behind its length."""
    data = _encoder.encode(message)
    return LENGTH.pack(len(data)) + data


def decoded(data: bytes) -> Any:
    """Return a message without its length."""
    return _decoder.decode(data)
