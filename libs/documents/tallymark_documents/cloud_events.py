"""Converts CloudEvents 1.0 into usage events, without I/O.

A metric's `source` names the CloudEvents type that counts, and the paths of the value and the dimensions in
the event's data. One CloudEvent may count for several metrics. Its `subject` is the account.
"""

from __future__ import annotations

import base64
import re
from collections.abc import Mapping
from decimal import Decimal
from typing import Any, Final, Literal
from urllib.parse import unquote_to_bytes

import msgspec

from tallymark import InvalidRequestError, MetricSchema, UniqueType
from tallymark_documents.json_size import check_event_values
from tallymark_documents.usage import NewEvent
from tallymark_documents.values import ABSENT, decimal_decoder
from tallymark_protocol.values.cloud_event_ids import cloud_event_id, is_of_lago

ONE: Final = "application/cloudevents+json"
BATCH: Final = "application/cloudevents-batch+json"
_IN_HEADERS: Final = ("id", "source", "type", "specversion", "subject", "time")  # in binary mode
_QUOTED: Final = re.compile(r'"((?:[^"\\]|\\.)*)"')  # RFC 9110, section 5.6.4
_ESCAPED: Final = re.compile(r"\\(.)")
_OPERATION: Final = "$.operation_type"  # of Lago's events
_decoder: Final = decimal_decoder(Any)


class CloudEvent(msgspec.Struct, frozen=True):
    """The attributes of a CloudEvent that metering needs. Other attributes are allowed and ignored."""

    id: str
    source: str
    type: str
    specversion: str = "1.0"
    subject: str | None = None
    time: str | None = None
    data: Any = None
    data_base64: str | None = None  # in place of `data`
    datacontentencoding: str | None = None  # version 0.3 has "base64" here, and such data in `data`


def from_headers(headers: Mapping[str, str], body: bytes) -> CloudEvent | None:
    """Return the event of a request in binary mode; None where the request isn't in it.

    Raises:
        InvalidRequestError: an attribute is missing or can't be read, or the data aren't JSON.
    """
    if not headers.get("ce-specversion"):
        return None
    attributes: dict[str, str] = {}
    for header, text in headers.items():
        name = header.lower().removeprefix("ce-")
        if name == header.lower() or name not in _IN_HEADERS:
            continue
        if name in attributes:
            raise InvalidRequestError(f"the header ce-{name} is there twice: an event has one {name}")
        attributes[name] = _attribute(name, text)
    try:
        data = _decoder.decode(body) if body.strip() else None
    except (msgspec.DecodeError, UnicodeDecodeError, RecursionError) as error:
        raise InvalidRequestError(f"the event's data are not JSON: {error!s:.200}") from None
    try:
        return msgspec.convert({**attributes, "data": data}, CloudEvent)
    except msgspec.ValidationError as error:
        raise InvalidRequestError(f"the event's headers are wrong: {error!s:.200}") from None


def _attribute(name: str, text: str) -> str:
    """Return an attribute from its header, which may be quoted and has non-ASCII characters as `%C3%A9`.

    Section 3.1.3.2 of the HTTP binding has these rules. Bytes that are no UTF-8 are refused: replaced by one
    and the same character, they would make one account of two.
    """
    quoted = _QUOTED.fullmatch(text)
    if quoted is not None:
        text = _ESCAPED.sub(r"\1", quoted[1])
    elif '"' in text:
        raise InvalidRequestError(
            f"the header ce-{name} has a quotation mark within its value: write it as %22"
        )
    try:
        return unquote_to_bytes(text.encode("utf-8", "surrogateescape")).decode()
    except UnicodeDecodeError:
        raise InvalidRequestError(
            f"the header ce-{name} has bytes that are not UTF-8: write characters beyond ASCII as "
            "percent-encoded UTF-8, such as %C3%A9"
        ) from None


def check(event: CloudEvent) -> None:
    """Refuse an event that can count for no metric. Raises InvalidRequestError."""
    if not event.id or not event.source:
        raise InvalidRequestError("its `id` and `source` must not be empty: together they tell events apart")
    if not event.subject:
        raise InvalidRequestError("it has no `subject`, which names the account")


def usage_of(event: CloudEvent, schema: MetricSchema) -> NewEvent:
    """Return what an event counts for a metric that names its type.

    Raises:
        InvalidRequestError: the event has no value where the metric looks for it, or no data that can be
            looked into.
    """
    source = schema.source
    assert source is not None, "the metric names the event's type"
    assert event.subject is not None, "`check` has looked"
    if source.account:
        raise InvalidRequestError(f"{schema.code!r} counts OpenTelemetry data points: send them to /otlp")
    data = _object_in(event, schema.code) if source.value is not None or source.dimensions else None
    value: Any = ABSENT
    if source.value is not None:
        value = _at(data, source.value)
        if value is None:
            raise InvalidRequestError(
                f"its data have no value at {source.value}, where {schema.code!r} looks for it"
            )
        if schema.unique_type is UniqueType.STRING and type(value) in (int, float, Decimal):
            value = str(value)  # a set of texts has a number as it is written
    found = {key: _at(data, path) for key, path in source.dimensions.items()}
    has_operation = schema.aggregation.counts_distinct and is_of_lago(event.source)
    return NewEvent(
        account=event.subject,
        metric=schema.code,
        value=value,
        time=event.time if event.time is not None else ABSENT,
        id=cloud_event_id(event.source, event.id),
        properties={key: entry for key, entry in found.items() if entry is not None},
        operation=_operation(data) if has_operation else "add",
    )


def _object_in(event: CloudEvent, code: str) -> dict[str, Any] | None:
    """Return an event's data, in which a metric looks for values; None where it has none.

    Raises:
        InvalidRequestError: the data are no JSON object.
    """
    data, encoded = event.data, event.data_base64
    if encoded is not None and data is not None:
        raise InvalidRequestError("it has both `data` and `data_base64`: leave one of them out")
    if event.datacontentencoding == "base64" and isinstance(data, str):
        encoded = data
    if encoded is not None:
        try:
            text = base64.b64decode(encoded, validate=True)
            check_event_values(text)
            data = _decoder.decode(text)
        except ValueError, RecursionError:  # the decoder's errors are ValueErrors as well
            raise InvalidRequestError(
                f"its binary data is not JSON, which {code} needs to read values from: send a JSON object as "
                "`data`"
            ) from None
    if data is not None and not isinstance(data, dict):
        raise InvalidRequestError(
            f"its data is not a JSON object, which {code} needs to read values from: send `data` as an "
            "object, not as text"
        )
    return data


def _operation(data: Any) -> Literal["add", "remove"]:
    """Return whether the value of one of Lago's events joins the set or leaves it."""
    found = _at(data, _OPERATION)
    if found == "remove":
        return "remove"
    if found is not None and found != "add":
        raise InvalidRequestError(f"its operation_type is {found!r:.40}: write add or remove")
    return "add"


def _at(data: Any, path: str) -> Any:
    """Return what data have at a path such as `$.usage.tokens`; None where they have nothing."""
    for key in path.removeprefix("$").split(".")[1:]:
        if not isinstance(data, dict):
            return None
        data = data.get(key)
    return data
