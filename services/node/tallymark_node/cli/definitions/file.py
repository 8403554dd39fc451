"""Reads a definitions file, with errors that name the line, and writes a server's definitions as a file.

Pure.
"""

from __future__ import annotations

import re
from collections.abc import Iterable, Iterator, Mapping
from contextlib import contextmanager
from decimal import Decimal
from typing import Any, Final

import msgspec
import yarl

from tallymark import EventSource, InvalidRequestError, MetricSchema, NotFoundError
from tallymark_documents.features import FeatureDocument, feature_document, feature_of, unit_of
from tallymark_documents.metrics import document_of, schema_of
from tallymark_documents.plans import plan_document, plan_of
from tallymark_node.cli.definitions import spelling, toml_text, unquoted_keys
from tallymark_node.cli.definitions.entries import (
    Definitions,
    EntryError,
    FileDocument,
    KeyPath,
    Present,
    sender_entry,
    webhook_entry,
)
from tallymark_node.cli.parse import closest
from tallymark_node.toml_parsing import parse_toml
from tallymark_protocol.definitions.features import (
    DECIMALS_CHANGED,
    amount_decimals,
    check_draws,
    check_feature,
)
from tallymark_protocol.definitions.metrics import validate
from tallymark_protocol.definitions.plans import check_plan
from tallymark_protocol.metric_kinds import is_internal
from tallymark_protocol.periods.zones import transitions
from tallymark_protocol.rules.model_rates import check_markup

FILE_BYTES_MAX: Final = 4 << 20
SCHEMA_NAME: Final = "tallymark.schema.json"
SCHEMA_COMMENT: Final = f"#:schema ./{SCHEMA_NAME}\n"
# The file's words for the fields that the server's errors name.
_KEYS: Final = {
    "agg_type": "aggregation",
    "period_type": "period",
    "filters": "dimensions",
    "every=None": 'every = "once"',
}


class DefinitionsFile:
    """A file whose syntax, keys and types are valid.

    Raises:
        InvalidRequestError: they aren't.
    """

    def __init__(self, name: str, content: bytes) -> None:
        self.name = name
        if len(content) > FILE_BYTES_MAX:
            raise InvalidRequestError(f"{name} has more than {FILE_BYTES_MAX:,} bytes")
        try:
            self.text = content.decode("utf-8-sig")
            table = parse_toml(self.text, Decimal)
        except UnicodeDecodeError as error:
            line = content.count(b"\n", 0, error.start) + 1
            raise InvalidRequestError(f"{name}:{line}: the file must be UTF-8") from None
        except (ValueError, ArithmeticError) as error:
            match = re.search(r"at line (\d+)(?:, column (\d+))?", str(error))
            line = int(match[1]) if match else self.text.rstrip().count("\n") + 1
            text = self.text.split("\n")[line - 1]
            advice = unquoted_keys.syntax_advice(text, int(match[2]) if match and match[2] else len(text))
            raise InvalidRequestError(f"{name}:{line}: invalid TOML: {error!s:.200}{advice}") from None
        with self.located():
            self.document = spelling.read(table)
            unquoted_keys.check_unambiguous(table, self.text)

    @contextmanager
    def located(self) -> Iterator[None]:
        """Turn an EntryError into an InvalidRequestError that starts with the file's name and the line."""
        try:
            yield
        except EntryError as error:
            raise InvalidRequestError(self.describe(error)) from None

    def describe(self, error: EntryError) -> str:
        """Return an error with its line.

        For a whole entry, that is the line of the first key that the message names.
        """
        lines, path, message = toml_text.key_lines(self.text), error.path, error.message
        for field, key in _KEYS.items():
            message = re.sub(rf"(?<!')\b{field}\b", key, message)
        while path and path not in lines:
            path = path[:-1]
        named = [
            (match.start(), len(below), line)
            for below, line in lines.items()
            if len(path) == 2 and below[:2] == path and len(below) > 2 and isinstance(below[-1], str)
            if (match := re.search(rf"\b{re.escape(below[-1])}\b", message))
        ]
        line = min(named)[2] if named else lines.get(path, 1)
        return f"{self.name}:{line}: {toml_text.path_text(path)}: {message}"


@contextmanager
def at(*path: str | int) -> Iterator[None]:
    """Turn the refusal of a check into an EntryError for a path in the file."""
    try:
        yield
    except (InvalidRequestError, NotFoundError) as error:
        raise EntryError(path, error.message) from None


def lookup[T](known: Mapping[str, T], code: str, noun: str, path: KeyPath) -> T:
    """Return the definition that an entry refers to. Raises EntryError."""
    if code not in known:
        longer = [one for one in known if one.startswith(f"{code}.") and path[-1] == code]
        hint = unquoted_keys.advice(longer[0]) if longer else closest(code, [*known])
        raise EntryError(path, f"there is no {noun} {code!r:.80}{hint}")
    return known[code]


def definitions_of(document: FileDocument, present: Present) -> Definitions:
    """Return a file's definitions, each valid by itself.

    They may refer to what only the server has. Raises EntryError.
    """
    found = Definitions(decimals=dict(present.decimals))
    for code, metric in document.metrics.items():
        with at("metrics", code):
            if is_internal(code):
                raise InvalidRequestError("this code is reserved for Tallymark's own records")
            schema = schema_of(metric)
            validate(schema)
        found.metrics[code] = msgspec.structs.replace(
            schema,
            source=None if schema.source == EventSource() else schema.source,
            scaled=present.metrics[code].scaled if code in present.metrics else None,
        )
    for code, feature in document.features.items():
        with at("features", code):
            _add_feature(feature, {**present.metrics, **found.metrics}, found)
    for code, plan in document.plans.items():
        for name in plan.features:
            lookup(found.decimals, name, "feature", ("plans", code, "features", name))
        with at("plans", code):
            found.plans[code] = plan_of(plan, found.decimals)
            check_plan(found.plans[code])
    return found


def _add_feature(document: FeatureDocument, metrics: Mapping[str, MetricSchema], to: Definitions) -> None:
    code = document.code
    drawn = [lookup(metrics, draw.metric, "metric", ("features", code, "draws")) for draw in document.draws]
    decimals = amount_decimals(drawn, unit_of(document))
    if code in to.decimals and drawn and decimals != to.decimals[code]:
        raise EntryError(("features", code, "draws"), DECIMALS_CHANGED)
    feature = to.features[code] = feature_of(document, to.decimals.setdefault(code, decimals))
    check_feature(feature)
    check_draws(feature, drawn)
    check_markup(feature, drawn)
    transitions(feature.time_zone)


def tables_of(definitions: Definitions, **others: Any) -> dict[str, Any]:
    """Return definitions as the file's tables, by section and key.

    `others` are the sections of senders and webhooks.
    """
    decimals = definitions.decimals
    tables = spelling.spelled(
        FileDocument(
            metrics={code: document_of(one) for code, one in definitions.metrics.items()},
            features={
                code: feature_document(one, decimals.get(code)) for code, one in definitions.features.items()
            },
            plans={code: plan_document(one, decimals) for code, one in definitions.plans.items()},
            **others,
        )
    )
    switches = {code for code, feature in definitions.features.items() if not feature.draws}
    for plan in tables.get("plans", {}).values():
        for code in switches.intersection(plan.get("features", ())):
            if plan["features"][code] == spelling.UNLIMITED:
                plan["features"][code] = True
    return tables


def keys_of(table: Mapping[str, Any]) -> dict[str, Any]:
    """Return an entry's values by dotted key: a key for each feature of a plan, and for each other field.

    An allowance with caps is too long for one line, so each of its fields has a key.
    """
    found = {key: value for key, value in table.items() if key != "features"}
    for code, one in table.get("features", {}).items():
        if isinstance(one, dict) and "caps" in one:
            found |= {toml_text.path_text(("features", code, key)): value for key, value in one.items()}
        else:
            found[toml_text.path_text(("features", code))] = one
    return found


def text_of(present: Present) -> str:
    """Return the file that has a server's definitions."""
    senders = _labelled((sender.metric_code, sender) for sender in present.senders)
    webhooks = _labelled((yarl.URL(webhook.url).raw_host or "", webhook) for webhook in present.webhooks)
    tables = tables_of(
        present,
        senders={
            label: sender_entry(one, f"SENDER_{label.upper()}_SECRET") for label, one in senders.items()
        },
        webhooks={
            label: webhook_entry(one, f"WEBHOOK_{label.upper()}_SECRET") for label, one in webhooks.items()
        },
    )
    lines = []
    for section, entries in tables.items():
        for key, table in entries.items():
            lines += ["", f"[{toml_text.path_text((section, key))}]"]
            lines += [toml_text.assignment(name, value) for name, value in keys_of(table).items()]
    return SCHEMA_COMMENT + "".join(f"{line}\n" for line in lines)


def _labelled[T](named: Iterable[tuple[str, T]]) -> dict[str, T]:
    """Return items under distinct labels that can be part of a variable's name."""
    found: dict[str, T] = {}
    for name, item in named:
        label = stem = re.sub(r"[^a-z0-9]+", "_", name.lower())
        number = 1
        while label in found:
            number += 1
            label = f"{stem}_{number}"
        found[label] = item
    return found
