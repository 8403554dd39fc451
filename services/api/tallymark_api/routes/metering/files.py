"""`/v1/files`: previews and loads usage files.

This module determines the rights that an upload needs, and manages its loads. A worker process reads the file
and stores its events (`uploads.usage_files`). The API process changes metrics and loads itself, so that these
changes stop when the request ends.
"""

from __future__ import annotations

from typing import Any, Final

import msgspec

from tallymark import InvalidRequestError
from tallymark_api import limits
from tallymark_api.requests.route import Answer, ApiContext, Call, Need, Permit, Reading, Repeats, Routes
from tallymark_api.routes.metering.events import SENDERS
from tallymark_api.uploads.documents import FileLoaded, FileLook, FileParams
from tallymark_api.uploads.messages import FileRead, FileStored, FileToLoad, FileToRead
from tallymark_api.uploads.worker_pool import FileReader
from tallymark_documents.problems import ProblemError
from tallymark_files.ingestion.load_codes import LoadCodes
from tallymark_protocol.definitions.loads import FILE_MARK, MARK_DIGITS
from tallymark_protocol.permissions import Right, rights_to_store


class ReadFile(msgspec.Struct, frozen=True):
    """A file that was read, with the process that can load it."""

    found: FileRead
    reader: FileReader


async def read_file(context: ApiContext, call: Call) -> Reading:
    """Read a request's file once."""
    params = call.params
    if params.cloud_source and params.id is None:
        raise InvalidRequestError("cloud_source needs a column of ids: name the column with id")
    if params.replace == "true" and params.load is None:
        raise InvalidRequestError("replace needs a load: name it with load")
    if params.version and (params.replace == "true" or params.load is None):
        raise InvalidRequestError(
            "version adds events to a version of a load: name the load with load, and leave replace out"
        )
    covered = call.permissions.metrics
    schemas = await context.client.metrics.list()
    assert context.readers is not None, "the service has readers"
    reader = await call.hold(context.readers.reader(call.body, call.caller))
    wanted = FileToRead(
        params,
        len(call.body),
        list(schemas),
        None if covered is None else [*covered],
        names_accounts=call.permissions.accounts is not None,
        now_ns=context.now_ns(),
    )
    found: FileRead = await reader.ask(wanted, call.body, seconds=limits.FILE_SECONDS)
    return Reading(ReadFile(found, reader), _needs(call, found))


def _needs(call: Call, found: FileRead) -> list[Need]:
    """Return what storing a file's events needs.

    Events of a load need the right that changes it, and no other.
    """
    metrics = [metric.metric for metric in found.look.metrics]
    if call.params.load is not None:
        return [Need((Right.MANAGE,), metrics=metrics)]
    needs = [Need((right,), found.accounts, metrics) for right in rights_to_store(metrics) or {Right.INGEST}]
    if found.new:
        needs.append(Need((Right.MANAGE,), metrics=[schema.code for schema in found.new]))
    return needs


_FILE: Final = (
    "The body is the file itself: CSV, JSON, an Excel workbook or Parquet, optionally compressed, at most 16 "
    "MiB. Its columns are detected automatically. 400 with the code `unclear`: the file is ambiguous; set "
    "the named `parameter` to one of the `choices`."
)
_LOADING: Final = Permit(SENDERS, reads=read_file)
_UPLOAD: Final[dict[str, Any]] = {
    "params": FileParams,
    "body": bytes,
    "bytes_max": limits.BODY_BYTES_MAX,
    "values_max": None,
    "media": "application/octet-stream",
    "takes_bytes": True,
}
ROUTES = Routes()


@ROUTES.add(
    "POST",
    "/v1/files",
    {200: FileLoaded},
    _LOADING,
    **_UPLOAD,
    description=(
        f"{_FILE} Missing metrics are created. 200: every event is in the log, and events that were loaded "
        "before count once. 422: the rows listed by line number are refused, and all others are in the log."
    ),
)
async def load_file(context: ApiContext, call: Call) -> Answer:
    """Load a usage file."""
    read: ReadFile = call.document
    params, codes = call.params, None
    for schema in read.found.new:
        await context.client.metrics.create(schema)
    if params.load is not None:
        codes = LoadCodes(
            context.client,
            params.load,
            replaces=params.replace == "true",
            marker=params.version[-MARK_DIGITS:] or _mark(call),
            covered=call.permissions.metrics,
            metric=params.metric or "",
        )
        for metric in read.found.look.metrics:
            if metric.events:
                await codes.code_of(metric.metric)
    assert context.way is not None, "the service knows the way"
    order = (
        FileToLoad(context.way(), None, [])
        if codes is None
        else FileToLoad(context.way(), codes.codes, [*codes.applied])
    )
    stored = await _store(read.reader, order)
    versions, others = {}, []
    if codes is not None:
        await codes.complete(read.found.metrics, rejected=stored.rejected)
        versions, others = codes.codes, codes.unsure
    if stored.refused is not None:
        raise ProblemError(msgspec.structs.replace(stored.refused, versions=versions or msgspec.UNSET))
    created = [schema.code for schema in read.found.new]
    done = msgspec.structs.replace(stored.done, versions=versions, other_loads=others, created=created)
    return Answer(200, done)


@ROUTES.add(
    "POST",
    "/v1/files/preview",
    {200: FileLook},
    _LOADING,
    **_UPLOAD,
    repeats=Repeats.HARMLESS,
    description=f"{_FILE} Nothing is stored.",
)
async def preview_file(_: ApiContext, call: Call) -> Answer:
    """Preview a usage file."""
    return Answer(200, call.document.found.look)


async def _store(reader: FileReader, order: FileToLoad) -> FileStored:
    """Have the reader store its file's events.

    Raises ProblemError, which says that the failure has undone nothing.
    """
    try:
        stored: FileStored = await reader.ask(order, seconds=limits.FILE_LOAD_SECONDS)
    except ProblemError as error:
        detail = (
            f"{error.problem.detail}; a part of the file may be stored, and counts once if you send the "
            "file again"
        )
        raise ProblemError(msgspec.structs.replace(error.problem, detail=detail)) from error
    return stored


def _mark(call: Call) -> str:
    """Return the code suffix of a file's replacing versions, the same for a repeated request; "": random."""
    if not call.seed or call.params.replace != "true":
        return ""
    return (FILE_MARK + call.seed.hex())[:MARK_DIGITS]
