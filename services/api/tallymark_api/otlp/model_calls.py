"""Extracts token usage from spans, counting each model call once however many spans report it. Pure.

Frameworks repeat the tokens of model calls on an agent's span, and two instrumentations may each create a
span for the same call. Agent and tool spans therefore don't count, and neither does a span whose usage is the
sum of its children's usage.
"""

from __future__ import annotations

from collections import OrderedDict
from collections.abc import Container, Sequence
from decimal import Decimal
from typing import Any, Final, NamedTuple

from tallymark import EventSource
from tallymark_api.otlp.points import Origin, Point, digest, fields_of
from tallymark_protocol.model import OTLP_PREFIX

SPAN_TOKENS: Final = f"{OTLP_PREFIX}spans:gen_ai.usage"  # the type of the tokens that spans report
USAGE_PATHS: Final = "$.gen_ai.usage."  # the beginning of the paths of a span's usage
OPERATION: Final = "$.gen_ai.operation.name"
# The operations of the semantic conventions that are no call of a model. Instrumentations may make up names
# for those that are. The AI SDK adds `agent_step`, which is the parent of a call and its tools.
_NO_MODEL_CALLS: Final = frozenset(
    {"create_agent", "invoke_agent", "invoke_workflow", "execute_tool", "plan", "retrieval", "agent_step"}
)
# By type of token, its attributes: that of the semantic conventions, and that of their earlier versions.
_TOKENS: Final = {
    "input": ("gen_ai.usage.input_tokens", "gen_ai.usage.prompt_tokens"),
    "output": ("gen_ai.usage.output_tokens", "gen_ai.usage.completion_tokens"),
}
# The same for the parts of the input.
_CACHED: Final = {
    "cache_read": ("gen_ai.usage.cache_read.input_tokens", "gen_ai.usage.cache_read_input_tokens"),
    "cache_write": (
        "gen_ai.usage.cache_write.input_tokens",
        "gen_ai.usage.cache_creation.input_tokens",
        "gen_ai.usage.cache_creation_input_tokens",
    ),
}
_BY_PRICE: Final = "tallymark.tokens"  # the value that has each token in one of the four types
ATTRIBUTES: Final = frozenset(
    {
        OPERATION.removeprefix("$."),
        *(name for names in (*_TOKENS.values(), *_CACHED.values()) for name in names),
    }
)
_PARENTS_MAX: Final = 20_000  # that `Children` remembers
_CHILDREN_MAX: Final = 200_000


class Span(NamedTuple):
    """A span of GenAI. Without tokens it has no points, and without ids its points have no identity."""

    points: list[Point]  # one for each type of token, as the histogram of tokens has
    whole: Point  # without a type of token
    trace_id: bytes
    span_id: bytes
    parent_id: bytes

    def points_for(self, source: EventSource) -> list[Point]:
        """Return the points that a source counts. A value that is an attribute of the span counts once."""
        if source.value == f"$.{_BY_PRICE}":
            return self._points_by_price()
        return self.points if source.value in {"$.value", "$.count"} else [self.whole]

    def _points_by_price(self) -> list[Point]:
        """Return a point for each type of token.

        The input excludes tokens read from or written to a cache.
        """
        own = self.whole.fields
        counts = {point.fields["gen_ai.token.type"]: point.fields["value"] for point in self.points}
        for kind, names in _CACHED.items():
            if tokens := next((own[name] for name in names if own.get(name) is not None), None):
                counts[kind] = tokens
        parts = [counts.get(kind, 0) for kind in ("input", *_CACHED)]
        # An input that is smaller than its parts excludes them already, against the conventions.
        are_numbers = all(type(one) is int or (type(one) is Decimal and one.is_finite()) for one in parts)
        if are_numbers and parts[0] >= sum(parts[1:]):
            counts["input"] = parts[0] - sum(parts[1:])
        return [
            self.whole._replace(
                fields=own | {"gen_ai.token.type": kind, _BY_PRICE: tokens},
                identity=digest(self.trace_id, self.span_id, kind.encode()),
            )
            for kind, tokens in counts.items()
        ]

    def is_model_call(self, source: EventSource) -> bool:
        """Return whether the span is a call of a model.

        A source that chooses operations decides that by itself.
        """
        return OPERATION in source.where or self.whole.at(OPERATION) not in _NO_MODEL_CALLS


def span_of(span: Any, origin: Origin, wanted: Container[str]) -> Span | None:
    """Return a span with the `wanted` attributes, which include `ATTRIBUTES`; None unless it is GenAI's."""
    own = fields_of(span.attributes, wanted)
    trace_id, span_id, end_ns = span.trace_id, span.span_id, span.end_time_unix_nano
    has_ids = any(trace_id) and any(span_id)
    points = [
        Point(
            own | {"gen_ai.token.type": kind, "value": tokens, "count": 1},
            origin,
            end_ns,
            digest(trace_id, span_id, kind.encode()) if has_ids else b"",
        )
        for kind, names in (_TOKENS.items() if own else ())
        if (tokens := own.get(names[0], own.get(names[1]))) is not None
    ]
    if not points:
        if OPERATION.removeprefix("$.") not in own:
            return None
        return Span([], Point(own, origin, end_ns, b""), trace_id, span_id, b"")
    return Span(
        points, Point(own, origin, end_ns, points[0].identity), trace_id, span_id, span.parent_span_id
    )


class Children:
    """The usage of the latest spans, by their parents.

    A child ends before its parent, and may come in an earlier export.
    """

    def __init__(self) -> None:
        self._by_parent: OrderedDict[bytes, dict[bytes, int | Decimal]] = OrderedDict()
        self._count = 0

    def add(self, subject: Sequence[str], span: Span, usage: int | Decimal) -> None:
        """Remember a span's usage of a subject: a metric and an account."""
        if span.parent_id and span.parent_id != span.span_id:
            self._add(_key(subject, span.trace_id, span.parent_id), {span.whole.identity: usage})

    def merge(self, other: Children) -> None:
        """Remember the spans of an export."""
        for parent, children in other._by_parent.items():
            self._add(parent, children)

    def total(self, subject: Sequence[str], span: Span, earlier: Children) -> int | Decimal:
        """Return the usage of a span's children together, here and in earlier exports."""
        key = _key(subject, span.trace_id, span.span_id)
        return sum((earlier._by_parent.get(key, {}) | self._by_parent.get(key, {})).values())

    def _add(self, parent: bytes, children: dict[bytes, int | Decimal]) -> None:
        known = self._by_parent.setdefault(parent, {})
        self._count -= len(known)
        known |= children
        self._count += len(known)
        while len(self._by_parent) > _PARENTS_MAX or self._count > _CHILDREN_MAX:
            self._count -= len(self._by_parent.popitem(last=False)[1])


def _key(subject: Sequence[str], trace_id: bytes, span_id: bytes) -> bytes:
    return digest(*(text.encode() for text in subject), trace_id, span_id)
