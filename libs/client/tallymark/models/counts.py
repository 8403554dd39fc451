"""Reads the provider's count from a response, or from the events of a stream, and estimates what is missing.

Pure. OpenAI's input includes the tokens that it read from its cache or wrote to it, and Anthropic's excludes
them. Here each token is of one kind. `clients/js/src/model_counts.js` has the same rules.
"""

from __future__ import annotations

import re
from collections import Counter
from typing import Any, Final, NamedTuple

import msgspec

from tallymark.models.requests import ModelRequest, count, fields, objects, tier_of, tokens_in
from tallymark_protocol.messages import ModelQuote
from tallymark_protocol.rules.model_calls import (
    CACHE_READ,
    CACHE_WRITE,
    FILE_SEARCHES,
    INPUT,
    INPUT_KINDS,
    LONG_CACHE_WRITE,
    OUTPUT,
    PRICED_AS,
    WEB_SEARCHES,
)

_EVENT_BYTES_MAX: Final = 32 * 2**20  # a longer event passes unread
_EVENT_END: Final = re.compile(rb"\r?\n\r?\n")
_TEXT_FIELDS: Final = (
    "choices", "delta", "message", "output", "content", "tool_calls", "function",
    "text", "arguments", "partial_json", "thinking", "reasoning_content", "refusal",
)  # fmt: skip
_SEARCH_ITEMS: Final = {"web_search_call": WEB_SEARCHES, "file_search_call": FILE_SEARCHES}


class Settled(NamedTuple):
    """What a call is billed for."""

    used: dict[str, int]  # by metric
    estimated: list[str]  # the metrics whose amount isn't the provider's count
    properties: dict[str, str]


class Tally:
    """What is known of one call's usage.

    Attributes:
        is_billed: whether the provider may have worked on the request.
    """

    def __init__(self, request: ModelRequest) -> None:
        self.is_billed = True
        self._request = request
        self._tier = request.tier
        self._usage: dict[str, Any] = {}  # the provider's; a later event replaces its fields
        self._is_final = False  # whether that has all the output
        self._searches = Counter[str]()
        self._pieces = 0  # events with text, each of at least one token
        self._text_bytes = 0
        self._finished = 0  # choices
        self._unread = bytearray()  # the beginning of an event
        self._withheld = bytearray()  # events that wait for the count

    def read_body(self, content: bytes) -> None:
        """Read a whole response."""
        self._finished = self._request.choices
        document = _document(content)
        self._note(document, is_final=True)
        self._text_bytes = _text_bytes(document)

    def read_stream(self, data: bytes) -> bytes:
        """Read the next bytes of a stream, or b"" at its end, and return the events for the caller.

        They lack a count that the caller hasn't asked for. The last piece of an answer waits for the count,
        because many callers stop there.
        """
        unread, passed, start = self._unread, self._withheld, 0
        searched = max(len(unread) - 3, 0)
        unread += data
        ends = [end.end() for end in _EVENT_END.finditer(unread, searched)]
        for end in ends if data and len(unread) <= _EVENT_BYTES_MAX else [*ends, len(unread)]:
            event, start = bytes(unread[start:end]), end
            document = _document(
                b"\n".join(line[5:] for line in event.splitlines() if line.startswith(b"data:"))
            )
            self._read_event(document)
            if self._request.counted_body is None or document.get("choices") or not document.get("usage"):
                passed += event
        del unread[:start]
        awaits_count = self._finished >= self._request.choices and not self._is_final
        if awaits_count and data and len(passed) <= _EVENT_BYTES_MAX:
            return b""
        self._withheld = bytearray()
        return bytes(passed)

    def _read_event(self, event: dict[str, Any]) -> None:
        kind = str(event.get("type"))
        if (
            (event.get("error") or kind in {"error", "response.failed"})
            and not self._pieces
            and not self._usage
        ):
            self.is_billed = False
        if kind == "message_start":
            self._note(fields(event.get("message")), is_final=False)
        elif "response" in event:
            self._note(fields(event["response"]), is_final=True)
        elif kind == "response.output_item.done":
            self._searches += _searches_in(event.get("item"))
        else:
            choices = objects(event.get("choices"))
            self._finished += sum(bool(one.get("finish_reason")) for one in choices)
            # Some servers send a running count with each piece.
            self._note(event, is_final=not choices or self._finished >= self._request.choices)
            if (choices or "delta" in event) and (size := _text_bytes(event)):
                self._pieces += 1
                self._text_bytes += size

    def _note(self, document: dict[str, Any], *, is_final: bool) -> None:
        usage = {name: value for name, value in fields(document.get("usage")).items() if value is not None}
        if document.get("service_tier"):
            self._tier = tier_of(document)
        elif "speed" in usage:
            self._tier = tier_of({**usage, "service_tier": None})
        if usage.keys() & {"input_tokens", "output_tokens", "prompt_tokens"}:
            self._usage |= usage
            self._is_final, self.is_billed = is_final, True
            self._searches |= _searches_in(document.get("output"))

    def settled(self, quote: ModelQuote) -> Settled:
        """Return the usage so far."""
        if not self.is_billed:
            return Settled({}, [], {})
        request, guessed = self._request, []
        counts = _counts(self._usage) | self._searches
        for step in objects(self._usage.get("iterations")):
            if step.get("type") == "compaction":  # Anthropic's totals leave these out
                counts += _counts(step)
        if "prompt_tokens" in self._usage and request.most.get(WEB_SEARCHES):
            counts[WEB_SEARCHES] = 1  # a chat completion searches once, and doesn't say so
        if not self._usage:
            counts[INPUT] = request.estimated_input
            guessed.append(INPUT)
        if not self._is_final:
            seen = min(max(self._pieces, tokens_in(self._text_bytes)), request.most.get(OUTPUT, 0))
            counts[OUTPUT] = max(counts[OUTPUT], seen)
            guessed.append(OUTPUT)
        used = Counter[str]()
        for kind, amount in counts.items():
            if amount and kind in quote.metrics:
                used[quote.metrics[kind]] += amount
        estimated = [metric for kind in guessed if (metric := quote.metrics.get(kind, "")) in used]
        tier = self._tier if any(one.tier == self._tier for one in quote.variants) else request.tier
        input_tokens = sum(counts[kind] for kind in INPUT_KINDS)
        names = [one.name for one in quote.variants if one.tier == tier and one.above < input_tokens]
        return Settled(dict(used), estimated, {PRICED_AS: names[-1]} if names else {})


def _document(text: bytes) -> dict[str, Any]:
    try:
        return fields(msgspec.json.decode(text))
    except (ValueError, RecursionError):
        return {}


def _counts(usage: dict[str, Any]) -> Counter[str]:
    """Return a provider's count by kind."""
    total = count(usage.get("prompt_tokens", usage.get("input_tokens")))
    # Some servers leave reasoning out of the output, but not out of the sum.
    output = max(
        count(usage.get("completion_tokens", usage.get("output_tokens"))),
        count(usage.get("total_tokens")) - total,
    )
    if details := fields(usage.get("prompt_tokens_details", usage.get("input_tokens_details"))):
        read = min(count(details.get("cached_tokens")), total)
        written = min(count(details.get("cache_write_tokens")), total - read)
        for_long = count(fields(details.get("cache_write_tokens_details")).get("ttl_12h_tokens"))
        total -= read + written
    else:
        read, written = (
            count(usage.get("cache_read_input_tokens")),
            count(usage.get("cache_creation_input_tokens")),
        )
        for_long = count(fields(usage.get("cache_creation")).get("ephemeral_1h_input_tokens"))
    for_long = min(for_long, written)
    searches = count(fields(usage.get("server_tool_use")).get("web_search_requests"))
    return Counter(
        {
            INPUT: total,
            OUTPUT: output,
            CACHE_READ: read,
            CACHE_WRITE: written - for_long,
            LONG_CACHE_WRITE: for_long,
            WEB_SEARCHES: searches,
        }
    )


def _searches_in(items: Any) -> Counter[str]:
    """Return the searches among a response's items. Opening a page of the results costs no fee."""
    paid = (one for one in objects(items) if fields(one.get("action")).get("type", "search") == "search")
    return Counter(_SEARCH_ITEMS[kind] for one in paid if (kind := str(one.get("type"))) in _SEARCH_ITEMS)


def _text_bytes(value: Any) -> int:
    """Return the size of the text that a model has written in a document."""
    if isinstance(value, str):
        return len(value.encode())
    return sum(_text_bytes(one[field]) for one in objects(value) for field in _TEXT_FIELDS if field in one)
