"""Makes the outline of a request or a response: sizes, names and counts, without any text (ADR 54). Pure.

This module decides what leaves the application, and the server decides what it means. A text leaves as its
size, unless it is the value of a setting such as `model`. So does an object that may be the application's own
JSON, such as a tool's arguments. `tests/models/outlines.json` holds JavaScript to the same outlines.
"""

from __future__ import annotations

import json
import math
import re
from functools import lru_cache
from typing import Any, Final, NamedTuple

import msgspec

from tallymark_protocol.limits import (
    OUTLINE_CHARACTERS_MAX,
    OUTLINE_NAMES_MAX,
    OUTLINE_NUMBER_MAX,
    OUTLINE_PATHS_MAX,
)
from tallymark_protocol.messages import Outline, OutlineField


def _keys(pattern: str) -> re.Pattern[str]:
    """Compile a pattern of keys. Providers accept `max_tokens`, `maxTokens` and `MAX_TOKENS`."""
    return re.compile(pattern.replace("_", "_?"), re.IGNORECASE)


# The objects whose fields a provider defines.
_OPEN: Final = _keys(
    "messages?|system(_instruction)?|contents?|parts|output|source|requests|instances|steps?|item|action|"
    "choices|candidates|delta|content_block(_delta)?|tools|tool_calls|executed_tools|function|environment|"
    "tool_result|function_response|image|document|video|file|(image|video)_url|(inline|file)_data|"
    "cache_(control|point)|(stream|prompt_cache)_options|(generation|inference|performance)_config|reasoning|"
    "service_tier|plugins|fallbacks|grounding_(metadata|chunks)|predictions|embeddings|statistics|"
    "stop_details|trigger"
)
_OPEN_AT_TOP: Final = _keys("input|response|interaction|x_groq")  # further down, the first two are a tool's
_SETTING: Final = _keys(
    r"\w*(models?|tier|(token|candidate)_count|modalities)|max\w+|n|best_of|model_version|speed|"
    "inference_geo|region|latency|mode|ttl|stop_reason|category"
)
_USAGE: Final = _keys(r"\w*usage\w*")
_WORD: Final = re.compile(r"[\w.:-]{1,64}", re.ASCII)
_NAME: Final = re.compile(rf"[^\x00-\x1f\ud800-\udfff]{{1,{OUTLINE_CHARACTERS_MAX}}}")
_DATA_KEYS: Final = frozenset({"data", "file_data", "url", "image_url"})
_MEDIA_KEYS: Final = ("mimeType", "mime_type", "media_type")
_MEDIA: Final = re.compile(r"data:(\w{1,16})/(?:[\w.-]{1,40}\+)?([\w.-]{1,40})", re.ASCII)
_DEPTH_MAX: Final = 16


class _Role(NamedTuple):
    """How the value of a key is outlined."""

    is_open: bool = False
    is_setting: bool = False
    is_usage: bool = False


def parsed(text: bytes) -> Any:
    """Return the value of a JSON text; None if it isn't one."""
    for parse in (msgspec.json.decode, json.loads):  # the slower one reads NaN, and half a surrogate pair
        try:
            return parse(text)
        except ValueError, RecursionError:
            continue
    return None


def encoded(value: Any) -> bytes:
    """Return the JSON text of a value that `parsed` has returned. Raises RecursionError."""
    try:
        return msgspec.json.encode(value)
    except UnicodeError:
        return json.dumps(value, separators=(",", ":")).encode()


class Outliner:
    """Adds documents to one outline: a request, or the events of a response."""

    def __init__(self, *, is_response: bool) -> None:
        self.outline = Outline()
        self._is_response = is_response
        self._queries = {""}

    def add(self, document: Any) -> None:
        """Add a JSON value. An array stands for its items."""
        try:
            self._add("", document, _Role(is_open=True), 0)
            if not self._is_response:
                self.outline.size += len(encoded(document))
        except RecursionError:
            self.outline.is_cut = True

    def _add(self, path: str, value: Any, role: _Role, depth: int) -> None:
        if value is None or value is False or value in ("", []):
            return
        # The numbers of an array are tokens or an embedding.
        if isinstance(value, list) and not set(map(type, value)) <= {int, float} and depth < _DEPTH_MAX:
            for item in value:
                self._add(path, 0 if item == "" else item, role, depth + 1)  # an empty prompt gets an answer
        elif isinstance(value, dict) and role.is_open and depth < _DEPTH_MAX:
            self._add_object(path, value, depth)
        elif (field := self._counted(path)) is None:
            return
        elif isinstance(value, str):
            field.size += len(value.encode(errors="surrogatepass"))
            if role.is_setting and field.names[-1:] != [value] and _NAME.fullmatch(value):
                names = [*(name for name in field.names if name != value), value]
                self.outline.is_cut |= len(names) > OUTLINE_NAMES_MAX
                field.names = names[-OUTLINE_NAMES_MAX:]
        elif isinstance(value, dict):
            field.size += len(encoded(value))
        elif value is True or (role.is_setting and not isinstance(value, list) and value > 0):
            field.sum = min(field.sum + math.ceil(min(value, OUTLINE_NUMBER_MAX)), OUTLINE_NUMBER_MAX)

    def _add_object(self, path: str, document: dict[str, Any], depth: int) -> None:
        is_top, kind = not path, document.get("type")
        if isinstance(kind, str):
            path += f"[{_word(kind)}]"
        if self._counted(path) is None:
            return
        for key, value in document.items():
            if key == "type":
                continue
            segment, role = _segment(key[:65], is_top)
            if (
                (key == "metadata" and is_top and self._is_response and len(document) == 1)  # Bedrock's event
                or (key == "parameters" and path.startswith("/tools[openrouter:"))  # elsewhere a schema
            ):
                role = _Role(is_open=True)
            elif key == "id" and path == "/plugins":
                role = _Role(is_setting=True)
            elif key in _DATA_KEYS and isinstance(value, str):
                segment += _media_type(value, document)
            elif key == "webSearchQueries" and isinstance(value, list):  # Google bills each query once
                self._add(path + segment, [*filter(self._is_new_query, value)], role, depth + 1)
                continue
            if role.is_usage and self._is_response:
                self._add_counts(path + segment, value)
            else:
                self._add(path + segment, value, role, depth + 1)

    def _is_new_query(self, query: Any) -> bool:
        if not isinstance(query, str) or query in self._queries:
            return False
        if len(self._queries) < OUTLINE_PATHS_MAX:
            self._queries.add(query)
        return True

    def _add_counts(self, path: str, value: Any) -> None:
        counts = self.outline.counts
        if len(path) > OUTLINE_CHARACTERS_MAX:
            self.outline.is_cut = True
        elif isinstance(value, dict | list):
            items = list(value.items() if isinstance(value, dict) else enumerate(value))
            # The totals come before a long list of steps, which may not fit.
            for key, item in sorted(items, key=lambda one: isinstance(one[1], list)):
                self._add_counts(f"{path}/{_word(str(key))}", item)
        elif path not in counts and len(counts) >= OUTLINE_PATHS_MAX:
            self.outline.is_cut = True
        elif isinstance(value, str):
            if _NAME.fullmatch(value):
                counts[path] = value
        elif value is not None and abs(value) <= OUTLINE_NUMBER_MAX:
            counts[path] = +value  # true is 1

    def _counted(self, path: str) -> OutlineField | None:
        """Count a value, and return its path's field; None if the outline has no room for it."""
        fields = self.outline.fields
        if (field := fields.get(path)) is None:
            if len(fields) >= OUTLINE_PATHS_MAX or len(path) > OUTLINE_CHARACTERS_MAX:
                self.outline.is_cut = True
                return None
            field = fields[path] = OutlineField()
        field.count += 1
        return field


@lru_cache(maxsize=4_096)
def _segment(key: str, is_top: bool) -> tuple[str, _Role]:
    """Return a key's part of a path, and how its value is outlined."""
    word = _word(key)
    is_open = _OPEN.fullmatch(word) or (is_top and _OPEN_AT_TOP.fullmatch(word))
    return f"/{word}", _Role(bool(is_open), bool(_SETTING.fullmatch(word)), bool(_USAGE.fullmatch(word)))


def _media_type(data: str, document: dict[str, Any]) -> str:
    """Return `[image.png]` for a data URL, or for data whose object names its type; else ""."""
    named = (f"data:{one}" for key in _MEDIA_KEYS if isinstance(one := document.get(key), str))
    found = next(filter(None, map(_MEDIA.match, (data, *named))), None)
    return f"[{found[1]}.{found[2]}]" if found else ""


def _word(text: str) -> str:
    return text if _WORD.fullmatch(text) else "?"
