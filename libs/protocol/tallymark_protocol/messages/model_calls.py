"""Messages that reserve and settle calls of language models (ADR 54)."""

from __future__ import annotations

from typing import Annotated

import msgspec
from msgspec import Meta

from tallymark_protocol import limits
from tallymark_protocol.errors import NotAllowedError, WireError
from tallymark_protocol.messages.base import LongList, Message, ShortMap, Text
from tallymark_protocol.messages.calls import Accounts, Call, Metrics, NodeCall, Rule
from tallymark_protocol.permissions import OTHER_ACCOUNTS, Permissions, Right, account_names

_Number = Annotated[int, Meta(ge=0, le=limits.OUTLINE_NUMBER_MAX)]
_Name = Annotated[str, Meta(max_length=limits.OUTLINE_CHARACTERS_MAX)]


class OutlineField(msgspec.Struct, forbid_unknown_fields=True, omit_defaults=True):
    """The values at one path of a request or a response."""

    count: _Number = 0
    size: _Number = 0  # The bytes of the texts, and of the JSON of objects whose fields aren't listed.
    # The sum of a setting's numbers, such as `max_tokens`. True counts as 1.
    sum: _Number = 0
    # The distinct texts of a setting, such as `model`, with the latest one last.
    names: Annotated[list[_Name], Meta(max_length=limits.OUTLINE_NAMES_MAX)] = []


class Outline(msgspec.Struct, forbid_unknown_fields=True, omit_defaults=True):
    """A request or a response without its text: only sizes, names and the provider's counts."""

    # By path, such as `/messages/content[text]/text`. An object's `type` is in brackets.
    fields: Annotated[dict[_Name, OutlineField], Meta(max_length=limits.OUTLINE_PATHS_MAX)] = {}
    # The latest values in the provider's usage, by path, such as `/usage/iterations/0/input_tokens`.
    counts: Annotated[dict[_Name, float | _Name], Meta(max_length=limits.OUTLINE_PATHS_MAX)] = {}
    size: _Number = 0  # The bytes of a request's JSON.
    is_cut: bool = False  # Whether the outline had no room for some paths or names.


class _ModelCallStep(Call, frozen=True):
    """Base of the calls that reserve and settle."""

    account: int | Text  # a name saves the round trip for its number
    feature: Text
    id: Text  # of the reservation
    properties: ShortMap[Text, Text]  # of the usage

    rule = Rule(Right.INGEST, metrics=Metrics.FEATURE)

    def _check_accounts(self, permissions: Permissions) -> None:
        if str(self.account) not in account_names(permissions):
            raise NotAllowedError(OTHER_ACCOUNTS)


class ModelCallReserve(_ModelCallStep, frozen=True, tag="model_call_reserve"):
    """Reserve the most that a request can cost. The answer is a ModelCallReserved."""

    host: Text  # of the provider
    path: Text
    request: Outline
    unmeasured_tokens: _Number  # as in `meter`
    output_tokens: _Number
    seconds: float
    # If a node calls on behalf of a key: the metrics that the key is restricted to. None: all metrics.
    covered: LongList[Text] | None = None


class ModelCallReserved(Message, frozen=True):
    """The answer to ModelCallReserve."""

    left: int | None
    expires_ns: int
    terms: str  # the facts of the request that its settlement needs; only gateways read them
    # The options that make the provider report its usage, by the request's field to add them to.
    additions: dict[str, dict[str, bool]]
    choices: int  # the number of answers


class ModelCallReserveEach(NodeCall, frozen=True, tag="model_call_reserve_each"):
    """Several ModelCallReserve, for accounts of one partition. The answer is a ModelCallsReserved."""

    calls: Annotated[list[ModelCallReserve], Meta(min_length=1, max_length=limits.BATCHED_CALLS_MAX)]


class ModelCallsReserved(Message, frozen=True):
    """The answer to ModelCallReserveEach. A call with neither a result nor an error must be made singly."""

    results: dict[int, ModelCallReserved]  # by position
    errors: dict[int, WireError]


class ModelCallSettle(_ModelCallStep, frozen=True, tag="model_call_settle"):
    """Store the usage of a response, and end its reservation. The answer is a ModelCallSettled."""

    terms: Text
    response: Outline
    is_whole: bool  # whether the response was read to its end
    ended_ns: int | None = None  # when the call ended; only for a settlement that has waited in a queue
    covered: LongList[Text] | None = None  # as in ModelCallReserve


class ModelCallSettled(Message, frozen=True):
    """The answer to ModelCallSettle."""


class ModelQuoteGet(Call, frozen=True, tag="model_quote_get"):
    """Ask what a call of a language model can cost of a feature. The answer is a ModelQuote."""

    feature: Text
    model: Text
    # By kind of usage, the most that the call can use; `input_tokens` is all its input.
    most: ShortMap[Text, int]
    tier: Text = ""  # the service tier, such as "priority"; "": the standard tier
    properties: ShortMap[Text, Text] = {}  # of the usage, on which rates may depend

    rule = Rule(Right.INGEST, accounts=Accounts.UNCHECKED, metrics=Metrics.FEATURE)


class ModelVariant(Message, frozen=True):
    """The calls of a model that have the same rates."""

    name: str  # the value of the calls' property `priced_as`
    tier: str
    above: int  # the calls have more input tokens than this; -1: any number


class ModelQuote(Message, frozen=True):
    """The answer to ModelQuoteGet."""

    amount: int  # of the feature
    metrics: dict[str, str]  # by kind of usage, the metric that counts it
    variants: list[ModelVariant]  # of the model, by rising `above`; empty if no rate depends on `priced_as`
    decimals: int  # of the feature's amounts
    unit: str  # the name of the feature's unit, or ""
