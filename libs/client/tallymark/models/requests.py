"""Tells the requests that cost nothing from those that the server must see, and outlines the latter. Pure."""

from __future__ import annotations

import re
from collections.abc import Mapping
from typing import Any, Final, NamedTuple

from tallymark.models.outlines import Outliner, encoded, parsed
from tallymark_protocol.messages import Outline

# These paths are a rule of the client, because they pass without an account, and in an outage. Any base URL
# may precede them, but no part of a model's call: `/deployments/files/completions` calls the model "files".
_OF_CALLS: Final = r"completions|embeddings|responses|messages|interactions|deployments|models?|\.\."
_SEGMENT: Final = rf"/(?!(?:{_OF_CALLS})(?:/|$))[\w.@~=-]*"
_FREE: Final = re.compile(
    rf"(?:{_SEGMENT})*/(?:"
    rf"messages/count_tokens|responses/input_tokens|moderations|token|files|"
    rf"(?:responses|interactions|(?:messages/)?batches|jobs|runs){_SEGMENT}/cancel|"
    rf"uploads(?:{_SEGMENT}/(?:parts|complete|cancel))?|conversations(?:{_SEGMENT}(?:/items)?)?|"
    rf"vector_stores(?:{_SEGMENT}(?:/search|/(?:files|file_batches)(?:{_SEGMENT}(?:/cancel)?)?)?)?|"
    r"models/[\w.@-]+:(?:count|compute)Tokens|models/count-tokens:rawPredict|model/[\w.:%-]+/count-tokens)",
    re.ASCII,
)


class Assumptions(NamedTuple):
    """The tokens that are reserved for what a request doesn't say."""

    unmeasured_tokens: int  # for each image, file, stored conversation, or tool that the provider defines
    output_tokens: int  # without a maximum


class ModelRequest(NamedTuple):
    """A request that may call a model."""

    host: str
    path: str
    outline: Outline
    body: dict[str, Any] | None  # None if nothing may be added to it

    def body_with(self, additions: Mapping[str, Mapping[str, bool]]) -> bytes | None:
        """Return the body with more options in some of its fields; None if it stays as it is."""
        if self.body is None or not additions:
            return None
        body = dict(self.body)
        for field, options in additions.items():
            body[field] = {**own, **options} if isinstance(own := body.get(field), dict) else options
        return encoded(body)


def is_metered(method: str, path: str) -> bool:
    """Return whether a request may cost something."""
    return method.upper() == "POST" and not _FREE.fullmatch(path)


def read_request(host: str, path: str, content: bytes) -> ModelRequest:
    """Return a request with its outline, which is empty unless the body is a JSON object."""
    outliner, body = Outliner(is_response=False), parsed(content)
    if not isinstance(body, dict):
        return ModelRequest(host, path, outliner.outline, None)
    outliner.add(body)
    return ModelRequest(host, path, outliner.outline, body)
