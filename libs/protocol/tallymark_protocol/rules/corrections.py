"""Validates the terms of a correction, and applies an amendment to a stored event. Pure."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Final

from tallymark_protocol import limits
from tallymark_protocol.definitions.metrics import check_metric_code
from tallymark_protocol.errors import AlreadyExistsError, InvalidRequestError
from tallymark_protocol.messages import (
    Amendment,
    CorrectionCall,
    CorrectionPreview,
    CorrectionTerms,
    EventChoice,
    Settlement,
)
from tallymark_protocol.metric_kinds import INTERNAL_PREFIX, is_internal
from tallymark_protocol.model import Draw
from tallymark_protocol.periods.zones import TIME_END_NS
from tallymark_protocol.rules.model_calls import MODEL, PRICED_AS, REPORTED
from tallymark_protocol.rules.model_rates import corrected_variant
from tallymark_protocol.values.identifiers import check_account_id

WAYS: Final = ("credit_note", "invoice")  # to settle an adjustment
_CHOICE_BYTES_MAX: Final = 16 * 1024  # of the texts of a choice, or of an amendment


def sealed_error() -> InvalidRequestError:
    """Return the error for a single void in a sealed period."""
    return InvalidRequestError(
        "the event's billing period is sealed: its totals can't change any more. A correction with a name "
        "(--name) makes an adjustment"
    )


def sealed_change_error() -> InvalidRequestError:
    """Return the error for any correction in a sealed period of a metric whose amounts go on."""
    return InvalidRequestError(
        "the level change is in a sealed period, and the level has carried over into later periods: send the "
        "opposite "
        "change, which counts from the first open instant"
    )


def reverted_error(name: str) -> AlreadyExistsError:
    """Return the error for a new correction that has the name of a reverted one."""
    return AlreadyExistsError(f"the correction {name!r} was reverted: choose another name")


def check_same(known: CorrectionTerms, terms: CorrectionTerms) -> None:
    """See that a call means the correction that has its name already. Raises AlreadyExistsError."""
    if (known.choice, known.amendment, known.with_load) != (terms.choice, terms.amendment, terms.with_load):
        raise AlreadyExistsError(f"another correction of {terms.metric_code!r} has the name {terms.name!r}")


def subject_of(call: CorrectionCall) -> tuple[str, int | None]:
    """Return the metric and the account that a call concerns; None for all accounts."""
    if isinstance(call, CorrectionPreview):
        return call.terms.metric_code, call.terms.choice.account_id
    return call.metric_code, call.account_id


def check_name(text: str, what: str) -> None:
    """Check a short text that names something. Raises InvalidRequestError."""
    if not isinstance(text, str) or not text or not text.isprintable():
        raise InvalidRequestError(f"{what} must be text without control characters, not {text!r:.80}")
    if len(text.encode()) > limits.CORRECTION_NAME_BYTES_MAX:
        raise InvalidRequestError(f"{what} has at most {limits.CORRECTION_NAME_BYTES_MAX} bytes")


def check_reason(reason: str) -> None:
    """Check why events are corrected. Raises InvalidRequestError."""
    if not isinstance(reason, str) or len(reason.encode()) > limits.REASON_BYTES_MAX:
        raise InvalidRequestError(f"the reason must be text of at most {limits.REASON_BYTES_MAX} bytes")


def check_settlement(settlement: Settlement) -> None:
    """Check how an adjustment is settled. Raises InvalidRequestError."""
    if settlement.way not in WAYS:
        raise InvalidRequestError(
            f"an adjustment is settled by {' or '.join(WAYS)}, not {settlement.way!r:.40}"
        )
    check_name(settlement.reference, "the reference of a credit note or an invoice")


def check_terms(terms: CorrectionTerms, *, is_preview: bool) -> None:
    """Check the terms of a correction; those of a preview need no name. Raises InvalidRequestError."""
    check_metric_code(terms.metric_code)
    if is_internal(terms.metric_code):
        raise InvalidRequestError(
            f"{terms.metric_code!r} is an internal metric: its events can't be corrected"
        )
    if not is_preview:
        check_name(terms.name, "the name of a correction")
        if is_internal(terms.name):
            raise InvalidRequestError(
                f"names that begin with {INTERNAL_PREFIX!r} are reserved for the corrections of erased "
                "accounts, which can't be changed"
            )
    for text, what in ((terms.author, "the author of a correction"), (terms.with_load, "the name of a load")):
        if text:
            check_name(text, what)
    check_reason(terms.reason)
    if len(terms.until) > limits.PARTITIONS_MAX:
        raise InvalidRequestError(f"a cluster has at most {limits.PARTITIONS_MAX} partitions")
    _check_choice(terms.choice)
    if terms.amendment is not None:
        _check_amendment(terms.amendment, terms.choice)


def _check_choice(choice: EventChoice) -> None:
    if not 0 <= choice.start_ns < choice.end_ns <= TIME_END_NS:
        raise InvalidRequestError(
            "the range of a correction must end after it starts, and lie between 1970 and 2262"
        )
    if choice.account_id is not None:
        check_account_id(choice.account_id)
    elif choice.offset >= 0:
        raise InvalidRequestError("to correct a single event, also name its account")
    if len({item.key for item in choice.where}) < len(choice.where):
        raise InvalidRequestError("a property is named twice: name it once, with all its values")
    texts = [
        choice.id_prefix,
        choice.load or "",
        *(text for one in choice.where for text in (one.key, *one.values)),
    ]
    _check_size(texts, "the conditions")


def _check_amendment(amendment: Amendment, choice: EventChoice) -> None:
    if amendment == Amendment():
        raise InvalidRequestError("an amendment needs a value, a factor or properties")
    if amendment.value is not None and amendment.factor is not None:
        raise InvalidRequestError("an amendment has a value or a factor, not both")
    if amendment.factor is not None and amendment.factor[1] <= 0:
        raise InvalidRequestError("the denominator of a factor must be above 0")
    if amendment.time_ns is not None and choice.offset < 0:
        raise InvalidRequestError("the time can be amended only for a single event")
    _check_size([text or "" for pair in amendment.properties.items() for text in pair], "the properties")


def _check_size(texts: list[str], what: str) -> None:
    if sum(1 + len(text.encode()) for text in texts) > _CHOICE_BYTES_MAX:
        raise InvalidRequestError(f"{what} of a correction have at most {_CHOICE_BYTES_MAX} bytes")


def amended_time(amendment: Amendment, time_ns: int) -> int:
    """Return the time that replaces an event's time."""
    return time_ns if amendment.time_ns is None else amendment.time_ns


def amended_properties(
    amendment: Amendment, properties: Mapping[str, str], draw: Draw | None = None
) -> dict[str, str]:
    """Return the properties that replace an event's properties.

    If the amendment changes `model`, `priced_as` changes to a variant of the new model that has a rate in
    `draw`. An amendment that sets `priced_as` itself overrides this.

    Raises:
        InvalidRequestError: the new model has no rate, so the event would get a guessed price or keep its old
            price.
    """
    model = amendment.properties.get(MODEL)
    if draw and draw.else_by == MODEL and properties.get(PRICED_AS) != REPORTED:
        name = amendment.properties.get(PRICED_AS) or model
        if name and name not in draw.rates:
            raise InvalidRequestError(
                f"{draw.metric} had no rate for {name!r:.120} at the event's time: void the event, add the "
                "rate, and send the usage again without a time"
            )
    if model and draw and (variant := corrected_variant(properties, model, draw)):
        properties = {**properties, PRICED_AS: variant}
    return {key: text for key, text in {**properties, **amendment.properties}.items() if text is not None}


def amended_value(amendment: Amendment, value: int) -> int:
    """Return the value that takes the place of an event's.

    Raises:
        InvalidRequestError: the metric can't store that value exactly.
    """
    right = value if amendment.value is None else amendment.value
    if amendment.factor is not None:
        right, rest = divmod(value * amendment.factor[0], amendment.factor[1])
        if rest:
            raise InvalidRequestError(
                f"the stored value {value} times the factor has more decimals than the metric, and values "
                "are never rounded"
            )
    if not -limits.VALUE_MAX - 1 <= right <= limits.VALUE_MAX:
        raise InvalidRequestError(f"the amended value {right} is outside of -2^63 to 2^63-1")
    return right
