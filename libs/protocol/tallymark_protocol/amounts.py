"""Converts the amounts in results and definitions between scaled integers and Decimals in units. Pure.

A type derives from `HasAmounts`, and marks its amounts as `ScaledInt`, or as `Amount` if callers write them.
The code that reads an answer calls `with_decimals`. The decimals aren't stored in a field, so they affect
neither equality nor any encoding.
"""

from __future__ import annotations

import functools
import operator
from collections.abc import Callable, Mapping
from decimal import Decimal
from typing import TYPE_CHECKING, Annotated, Any, Final, get_args

import msgspec

# The key of the decimals in an object's `__dict__`. Takes set it directly: `with_decimals` is too slow.
DECIMALS_KEY: Final = "_decimals"
_SCALED: Final = "scaled"
ScaledInt = Annotated[int, _SCALED]  # units times 10^decimals; JSON documents have the units
ScaledFloat = Annotated[float, _SCALED]  # an average of scaled integers

# An amount of a definition. A caller may write a Decimal in units, which the SDK scales before it checks or
# sends the definition. All other code reads an integer.
if TYPE_CHECKING:
    type Amount = int | Any
else:
    Amount = ScaledInt

# The decimals of an object's amounts; None if they are unknown. For a dictionary whose keys are the codes of
# features, a mapping gives the decimals of each feature.
Decimals = int | Mapping[str, int] | None


class HasAmounts(msgspec.Struct, frozen=True, dict=True):
    """Base of the results and definitions that contain amounts of features."""

    @property
    def in_units(self) -> Any:
        """A copy in which each amount of a feature is a `Decimal` in the feature's unit, such as dollars."""
        return map_amounts(self, _decimal_of)

    def __reduce__(self) -> tuple[Any, ...]:
        return _restored, (type(self), msgspec.structs.asdict(self), known_decimals(self))

    def __copy__(self) -> Any:
        return _restored(type(self), msgspec.structs.asdict(self), known_decimals(self))


class Left(HasAmounts, frozen=True):
    """The amounts of a reservation, or of its refusal."""

    left: ScaledInt | None
    cap_left: ScaledInt | None = None


def in_units(v: int, decimals: int) -> Decimal:
    """Return a scaled integer in units, exactly: `in_units(45_500_000, 6) == Decimal("45.5")`."""
    whole, fraction = divmod(abs(operator.index(v)), 10**decimals)
    digits = f"{whole}.{fraction:0{decimals}}".rstrip("0") if fraction else whole
    return Decimal(f"-{digits}" if v < 0 else digits)


def with_decimals[T](result: T, decimals: Decimals) -> T:
    """Record the decimals in a new result and in all objects nested in it, and return the result."""
    if isinstance(result, HasAmounts):
        result.__dict__[DECIMALS_KEY] = decimals
        for name in _parts(type(result)):
            if (part := getattr(result, name)) is not None:
                with_decimals(part, decimals)
    elif isinstance(result, list):
        for part in result:
            with_decimals(part, decimals)
    elif isinstance(result, dict):
        for key, part in result.items():
            with_decimals(part, _decimals_at(decimals, key))
    return result


def known_decimals(result: HasAmounts) -> Decimals:
    """Return the decimals that `with_decimals` has recorded, or else the result's field `decimals`."""
    decimals: Decimals = result.__dict__.get(DECIMALS_KEY, getattr(result, "decimals", None))
    return decimals


def map_amounts[T](value: T, convert: Callable[[Any, Decimals], Any], decimals: Decimals = None) -> T:
    """Return a copy of a value with `convert(amount, its known decimals)` in place of each amount.

    The value is an amount, a `HasAmounts`, or a collection of such values.
    """
    copy: Any
    if isinstance(value, HasAmounts):
        own, names = known_decimals(value), (*_amounts(type(value)), *_parts(type(value)))
        changes = {name: map_amounts(getattr(value, name), convert, own) for name in names}
        copy = msgspec.structs.replace(value, **changes)
    elif isinstance(value, list):
        copy = [map_amounts(part, convert, decimals) for part in value]
    elif isinstance(value, tuple):
        copy = tuple(map_amounts(part, convert, decimals) for part in value)
    elif isinstance(value, dict):
        copy = {key: map_amounts(part, convert, _decimals_at(decimals, key)) for key, part in value.items()}
    else:
        copy = convert(value, decimals)
    result: T = copy
    return result


def _decimal_of(amount: object, decimals: Decimals) -> object:
    if not isinstance(amount, int | float):  # unlimited, or in units already
        return amount
    if not amount:
        return Decimal(0)
    if not isinstance(decimals, int):
        raise ValueError(  # noqa: TRY004 - the object lacks a value
            "the decimals of these amounts are unknown: the object wasn't read from a server, the server is "
            "too old, or the feature was deleted"
        )
    return in_units(round(amount), decimals)


def _decimals_at(decimals: Decimals, key: str) -> Decimals:
    return decimals.get(key) if isinstance(decimals, Mapping) else decimals


def _restored(kind: type[HasAmounts], fields: dict[str, Any], decimals: Decimals) -> HasAmounts:
    result = kind(**fields)
    result.__dict__[DECIMALS_KEY] = decimals
    return result


@functools.cache
def _amounts(kind: Any) -> list[str]:
    """Return the names of the fields that hold amounts."""
    return _fields_with(kind, lambda hint: hint is _SCALED)


@functools.cache
def _parts(kind: Any) -> list[str]:
    """Return the names of the fields that hold other `HasAmounts`."""
    return _fields_with(kind, lambda hint: isinstance(hint, type) and issubclass(hint, HasAmounts))


def _fields_with(kind: type[HasAmounts], matches: Callable[[object], bool]) -> list[str]:
    def contains(hint: object) -> bool:
        return matches(hint) or any(map(contains, get_args(hint)))

    return [field.name for field in msgspec.structs.fields(kind) if contains(field.type)]
