"""Lists the changes that make a server equal to a file, in an order that the server accepts. Pure."""

from __future__ import annotations

from collections.abc import Callable, Iterator, Mapping
from typing import Any, Final, Literal

import msgspec
from msgspec.structs import replace

from tallymark import Feature, MetricSchema, Plan
from tallymark_node.cli.correcting.effects import migration_advice
from tallymark_node.cli.definitions.absent import Reasons, Usage, metrics_of, source_of
from tallymark_node.cli.definitions.entries import (
    Definitions,
    EntryError,
    FileDocument,
    Present,
    Section,
    SenderEntry,
    WebhookEntry,
    sender_entry,
    webhook_entry,
)
from tallymark_node.cli.definitions.file import keys_of, tables_of
from tallymark_node.cli.definitions.toml_text import path_text, value_text
from tallymark_node.output import many
from tallymark_protocol.definitions.display_names import caps_named_as
from tallymark_protocol.definitions.plans import is_same_definition

Action = Literal["create", "update", "delete", "keep"]
_DEFAULT: Final = "the default"  # what a default plan holds; no Stripe price has a space

_RATES_IN_LINE: Final = 4  # of a feature, in its differences


class Change(msgspec.Struct, frozen=True):
    """One call to the server, or (`keep`) a definition that stays although the file lacks it."""

    action: Action
    section: Section
    key: str  # a code or a label; the id of a sender or a webhook that is kept or deleted
    new: MetricSchema | Feature | Plan | SenderEntry | WebhookEntry | None = None
    differences: list[str] = []  # for people, one for each key
    notes: list[str] = []  # who is concerned, or why the definition stays


def changes_of(
    document: FileDocument, wanted: Definitions, present: Present, usage: Usage, reasons: Reasons
) -> list[Change]:
    """Return the changes in the order in which to make them, and then what stays.

    Raises:
        EntryError: no series of calls makes the change.
    """
    comparison = _Comparison(wanted, present, usage, reasons)
    found = [
        *comparison.metrics(),
        *comparison.features(),
        *comparison.plans(),
        *_senders(document, present),
        *_webhooks(document, present),
        *(Change("delete", *name) for name, reason in reasons.items() if not reason and name[0] != "plans"),
        *(Change("keep", *name, notes=[reason]) for name, reason in reasons.items() if reason),
    ]
    return sorted(found, key=lambda change: change.action == "keep")


class _Comparison:
    """The changes to metrics, features and plans.

    Attributes:
        final: what the server has after the changes.
    """

    def __init__(self, wanted: Definitions, present: Present, usage: Usage, reasons: Reasons) -> None:
        self._wanted, self._present, self._usage = wanted, present, usage

        def kept[T](section: Section, known: Mapping[str, T]) -> dict[str, T]:
            return {code: one for code, one in known.items() if reasons.get((section, code))}

        plans = kept("plans", present.plans)
        if any(plan.default for plan in wanted.plans.values()):
            plans = {code: replace(plan, default=False) for code, plan in plans.items()}
        self.final = Definitions(
            metrics=wanted.metrics | kept("metrics", present.metrics),
            features=wanted.features | kept("features", present.features),
            plans=wanted.plans | plans,
            decimals=wanted.decimals,
        )
        self._before, self._after = tables_of(present), tables_of(self.final)

    def _change(self, section: Section, new: MetricSchema | Feature | Plan, notes: list[str]) -> Change:
        before = self._before.get(section, {}).get(new.code)
        differences = _differences(before or {}, self._after[section][new.code])
        return Change("create" if before is None else "update", section, new.code, new, differences, notes)

    def metrics(self) -> Iterator[Change]:
        """Yield sources before the metrics that are derived from them."""
        for code in sorted(self._wanted.metrics, key=lambda code: bool(source_of(self._wanted, code))):
            if (new := self._wanted.metrics[code]) != self._present.metrics.get(code):
                accounts = self._usage.accounts_text([code])
                yield self._change("metrics", new, [f"{accounts} with usage"] * bool(accounts))

    def features(self) -> Iterator[Change]:
        """Yield a feature that gives up a metric before the feature that takes it."""
        present = self._present.features
        changed = {code: new for code, new in self._wanted.features.items() if new != present.get(code)}
        for code in _holders_first("features", changed, present, self.final.features, _drawn_by):
            if code not in changed:  # it is deleted later, when no plan includes it
                bare = Feature(code, time_zone=present[code].time_zone)
                yield Change(
                    "update", "features", code, bare, notes=["gives up its metrics before it is deleted"]
                )
                continue
            old, new = present.get(code), changed[code]
            accounts = "" if old is None else self._usage.accounts_text(metrics_of(old))
            notes = [f"{accounts} with usage or grants"] * bool(accounts)
            if old is not None and old.default != new.default:
                notes.append("the default allowance changes immediately")
            if old is not None and caps_named_as(old.caps, new.caps) != new.caps:
                notes.append("the caps change immediately")
            yield self._change("features", new, notes)

    def plans(self) -> Iterator[Change]:
        """Yield a plan that gives up the default or a Stripe price directly before the plan that takes it."""
        present = self._present.plans
        changed = {
            code: new
            for code, new in sorted(self.final.plans.items(), key=lambda item: not item[1].default)
            if code not in present or not is_same_definition(new, present[code])
        }
        order = _holders_first("plans", changed, present, self.final.plans, _held_by)
        for code in dict.fromkeys([*order, *(code for code in present if code not in self.final.plans)]):
            if code not in changed:
                yield Change("delete", "plans", code)
                continue
            old, new, notes = present.get(code), changed[code], []
            if old is not None:
                # With the version, the server refuses to overwrite a concurrent change.
                new = replace(new, version=old.version)
                count = sum(self._present.subscribers.get(code, {}).values())
                notes.append(
                    f"a new version; {migration_advice(code, count) if count else 'it has no subscribers'}"
                )
            if new.default or (old is not None and old.default):
                notes.append("applies immediately to every account without a subscription")
            yield self._change("plans", new, notes)


def _drawn_by(feature: Feature) -> set[str]:
    return {draw.metric for draw in feature.draws}


def _held_by(plan: Plan) -> set[str]:
    return {*plan.stripe_prices, *[_DEFAULT] * plan.default}


def _holders_first[T](
    section: Section,
    changed: Mapping[str, T],
    present: Mapping[str, T],
    final: Mapping[str, T],
    held: Callable[[T], set[str]],
) -> list[str]:
    """Return the changed codes, each after the codes that give up what it is to hold.

    Raises EntryError for a circle.
    """
    holders = {
        thing: code
        for code, one in present.items()
        for thing in held(one) - (held(final[code]) if code in final else set())
    }
    order: dict[str, None] = {}

    def visit(code: str, waiting: tuple[str, ...]) -> None:
        if code in order:
            return
        for thing in sorted(held(changed[code])) if code in changed else ():
            if (holder := holders.get(thing, code)) in waiting:
                raise EntryError(
                    (section, code),
                    f"it takes {thing!r} from {holder!r}, which in turn waits for it: apply the file once "
                    f"with {thing!r} in neither",
                )
            if holder != code:
                visit(holder, (*waiting, code))
        order[code] = None

    for code in changed:
        visit(code, ())
    return [*order]


def _texts_of(table: Mapping[str, Any]) -> dict[str, str]:
    """Return the text of each key of an entry.

    Each cap stands apart, under its code, and so does each of many rates.
    """
    found = {}
    for key, value in keys_of(table).items():
        if key.rpartition(".")[2] == "caps" and isinstance(value, list):
            for cap in value:
                terms = {name: term for name, term in cap.items() if name != "code"}
                found[f"{key}[{cap['code']}]"] = value_text(terms)
        elif (
            key == "draws"
            and sum(len(one.get("rates", ())) for one in value if isinstance(one, dict)) > _RATES_IN_LINE
        ):
            for draw in (one if isinstance(one, dict) else {"metric": one} for one in value):
                terms = {name: term for name, term in draw.items() if name not in {"metric", "rates"}}
                found[f"draws[{draw['metric']}]"] = value_text(terms)
                for name, rate in draw.get("rates", {}).items():
                    found[f"draws[{draw['metric']}].{path_text(('rates', name))}"] = value_text(rate)
        else:
            found[key] = value_text(value)
    return found


def _differences(before: Mapping[str, Any], after: Mapping[str, Any]) -> list[str]:
    old, new = _texts_of(before), _texts_of(after)
    return [
        f"{key} = {new[key]}" if key not in old else f"{key}: {old[key]} -> {new.get(key, '(removed)')}"
        for key in old | new
        if old.get(key) != new.get(key)
    ]


def _entry_differences(section: Section, old: object, new: object) -> list[str]:
    def table(entry: object) -> Any:
        return {} if entry is None else tables_of(Definitions(), **{section: {"": entry}})[section][""]

    return _differences(table(old), table(new))


def _accounts(entry: SenderEntry | WebhookEntry) -> set[str]:
    return set(map(str, entry.accounts))


def _senders(document: FileDocument, present: Present) -> Iterator[Change]:
    """Yield the changes to senders. None is deleted, because usage would go unbilled."""
    left = {sender.id: sender_entry(sender, None) for sender in present.senders}
    labels: dict[tuple[str, ...], str] = {}
    for label, new in document.senders.items():
        found = next((key for key, old in left.items() if old.target == new.target), None)
        if found is None and new.target in labels:
            raise EntryError(
                ("senders", label), f"it has the same target as {labels[new.target]!r}: give it a name"
            )
        labels[new.target] = label
        if found is None:
            if new.target[0] == "stripe" and new.secret_env is None:
                raise EntryError(
                    ("senders", label),
                    "a sender to Stripe needs secret_env, the variable that holds Stripe's secret key",
                )
            yield Change("create", "senders", label, new, _entry_differences("senders", None, new))
            continue
        old = left.pop(found)
        if _accounts(old) != _accounts(new):
            raise EntryError(
                ("senders", label),
                f"a sender's accounts can't change: first run `tallymark senders delete {found}`",
            )
        if new.target[0] == "stripe" and old.in_units != new.in_units:
            raise EntryError(
                ("senders", label),
                "a sender's in_units can't change: report to a meter with another event_name",
            )
        settings = ("report_time", old.report_time, new.report_time), ("late", old.late, new.late)
        if differences := [
            f"{name}: {before or '(not stated)'} -> {after or '(removed)'}"
            for name, before, after in settings
            if before != after
        ]:
            yield Change("update", "senders", label, new, differences)
    for key, old in left.items():
        note = f"it reports the usage of {old.metric}; to stop that, run `tallymark senders delete {key}`"
        notes = [note]
        if any(one.id == key and one.behind.accounts for one in present.senders):
            notes.append("it has unreported usage, which a new sender reports only with an earlier --start")
        yield Change("keep", "senders", key, notes=notes)


def _webhooks(document: FileDocument, present: Present) -> Iterator[Change]:
    """Yield the changes to webhooks. A webhook can't be updated, so one with another filter is replaced."""
    left = {webhook.id: webhook for webhook in present.webhooks}
    unmatched: dict[str, WebhookEntry] = {}
    labels: dict[object, str] = {}

    def target(entry: WebhookEntry) -> object:
        return entry.url, frozenset(entry.metrics), frozenset(_accounts(entry))

    for label, new in document.webhooks.items():
        if (other := labels.setdefault((target(new), new.secret_env), label)) != label:
            raise EntryError(("webhooks", label), f"it is the same webhook as {other!r}")
        old = next((one for one in left.values() if target(webhook_entry(one, "")) == target(new)), None)
        if old is None:
            unmatched[label] = new
        elif left.pop(old.id).description != new.description:
            raise EntryError(
                ("webhooks", label),
                f"a webhook's description can't change: first run `tallymark webhooks delete {old.id}`",
            )
    for label, new in unmatched.items():
        yield Change("create", "webhooks", label, new, _entry_differences("webhooks", None, new))
        old = next((one for one in left.values() if one.url == new.url and not one.pending + one.dead), None)
        if old is not None:
            yield Change("delete", "webhooks", left.pop(old.id).id, notes=[f"{label} replaces it"])
    for old in left.values():
        waiting = f", and has {many(count, 'undelivered alert')}" if (count := old.pending + old.dead) else ""
        note = f"it posts to {old.url}{waiting}; to stop that, run `tallymark webhooks delete {old.id}`"
        yield Change("keep", "webhooks", old.id, notes=[note])
