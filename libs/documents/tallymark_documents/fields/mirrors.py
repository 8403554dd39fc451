"""Documents that get their fields from one of the SDK's result types, so that a field is declared once."""

from __future__ import annotations

import datetime as dt
import functools
import operator
import types
from collections.abc import Callable, Collection
from decimal import Decimal
from typing import Any, Final, Union, cast, get_args, get_origin

import msgspec

from tallymark import Period
from tallymark_documents.fields.conversion import attribute_of
from tallymark_documents.fields.kinds import Interval, Timestamp, Units
from tallymark_protocol.amounts import ScaledInt

_TYPES: Final[dict[Any, Any]] = {ScaledInt: Units, Decimal: Units, dt.datetime: Timestamp, Period: Interval}
_SDK_ONLY: Final = ("account_id", "decimals")  # a document has the account as text, and amounts in units


def mirrors[Document: msgspec.Struct](
    result: type[msgspec.Struct], without: Collection[str] = ()
) -> Callable[[type[Document]], type[Document]]:
    """Return a decorator that adds a result type's fields to a document, with their comments.

    The document's class declares only the fields that differ, that contain other documents, that the result
    lacks, or that typed code reads. `without` names the result's fields that the document lacks.
    """

    def completed(kind: type[Document]) -> type[Document]:
        (base,) = kind.__bases__
        inherited = getattr(base, "__struct_fields__", ())
        own = {one.name: one.type for one in msgspec.structs.fields(kind) if one.name not in inherited}
        sources = {
            name: attribute_of(name, msgspec.inspect.type_info(hint)).partition(".")[0]
            for name, hint in own.items()
        }
        fields: dict[str, Any] = {}  # in the result's order
        for one in msgspec.structs.fields(result):
            if one.name not in {*inherited, *without, *_SDK_ONLY}:
                declared = {name: own[name] for name, source in sources.items() if source == one.name}
                fields |= declared or {one.name: _in_document(one.type)}
        namespace = {"__doc__": kind.__doc__, "__mirrors__": result}
        mirror = msgspec.defstruct(
            kind.__name__,
            (fields | own).items(),
            bases=(base,),
            module=kind.__module__,
            namespace=namespace,
            frozen=True,
            kw_only=True,
        )
        return cast("type[Document]", mirror)

    return completed


def _in_document(hint: Any) -> Any:
    """Return the type that a document has for a type of the SDK."""
    if hint in _TYPES:
        return _TYPES[hint]
    origin, arguments = get_origin(hint), get_args(hint)
    if origin in {Union, types.UnionType}:
        return functools.reduce(operator.or_, map(_in_document, arguments))
    if origin in {list, dict}:
        return types.GenericAlias(origin, tuple(map(_in_document, arguments)))
    if isinstance(hint, msgspec.StructMeta):
        raise TypeError(f"the document must declare its field that contains a {hint.__name__}")
    return hint
