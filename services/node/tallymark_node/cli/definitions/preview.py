"""Asks the server whether it would accept all changes of a file, before the first one is made (ADR 74)."""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from typing import Any, Final

from msgspec.structs import replace

from tallymark import AsyncClient, EventSource, Feature, MetricSchema, Plan, internal
from tallymark.cluster.webhooks import secret_of
from tallymark_documents import values
from tallymark_node.cli.definitions.changes import Change
from tallymark_node.cli.definitions.entries import EntryError, SenderEntry, WebhookEntry
from tallymark_node.cli.definitions.file import at
from tallymark_protocol import messages as m
from tallymark_protocol.errors import ErrorCode, InvalidRequestError

_STAND_IN: Final = secret_of(bytes(32))  # for a secret that `apply --check` hasn't read


async def check_accepted(
    client: AsyncClient, steps: Sequence[Change], secrets: Mapping[str, str], warn: Callable[[str], object]
) -> None:
    """Have the server try some changes without storing them.

    Raises:
        EntryError: the server would refuse one of them.
    """
    if not steps:
        return
    versions = {plan.code: plan.version for plan in await client.plans.list()}
    calls = []
    for change in steps:
        with at(change.section, change.key):
            calls.append(await _call_of(client, change, secrets, versions))
    try:
        found = await internal.call_new(client, m.DefinitionsPreview(calls), m.Previewed, None)
    except InvalidRequestError as error:
        if error.code == ErrorCode.UNSUPPORTED_VERSION:
            warn("warning: the server is too old to check a whole file, and may refuse a part of it")
            return
        if "index" not in error.details:
            raise
        found = m.Previewed(error.details["index"], error.message)  # a field is beyond its bound
    if found.refused is not None:
        refused = steps[found.refused]
        raise EntryError((refused.section, refused.key), found.reason)


async def _call_of(
    client: AsyncClient, change: Change, secrets: Mapping[str, str], versions: Mapping[str, int]
) -> m.DefinitionChange:
    """Return the call that the SDK makes for a change."""
    is_new = change.action == "create"
    match change.new:
        case MetricSchema() as metric:
            whole = replace(metric, source=metric.source or EventSource())
            return m.MetricCreate(metric) if is_new else m.MetricUpdate(whole)
        case Feature() as feature:
            knows: Any = dict.fromkeys(("knows_prices", "knows_books", "knows_caps", "knows_units"), True)
            return m.FeatureCreate(feature) if is_new else m.FeatureUpdate(feature, **knows)
        case Plan() as plan:
            return m.PlanCreate(plan) if is_new else m.PlanUpdate(plan)
        case SenderEntry() as sender:
            return m.SenderCreate(
                sender.target[0],
                sender.metric,
                url=sender.url,
                secret=secrets.get(sender.secret_env, _STAND_IN) if sender.secret_env else "",
                event_name=sender.event_name,
                name=sender.name,
                report_time=sender.report_time,
                in_units=sender.in_units,
                late=sender.late,
                **await _accounts_of(client, sender),
            )
        case WebhookEntry() as webhook:
            return m.WebhookCreate(
                webhook.url,
                secrets.get(webhook.secret_env, _STAND_IN),
                metric_codes=webhook.metrics,
                description=webhook.description,
                **await _accounts_of(client, webhook),
            )
    deletions: dict[str, m.DefinitionChange] = {
        "metrics": m.MetricDelete(change.key),
        "features": m.FeatureDelete(change.key),
        "plans": m.PlanDelete(change.key, versions.get(change.key, 0)),
        "webhooks": m.WebhookDelete(change.key),
    }
    return deletions[change.section]


async def _accounts_of(client: AsyncClient, entry: SenderEntry | WebhookEntry) -> dict[str, Any]:
    """Return the fields of a call that name an entry's accounts. No name is registered."""
    accounts = [*map(values.account, entry.accounts)]
    return {
        "account_ids": [await client.account_number(account) for account in accounts],
        "accounts": [*map(str, accounts)],
    }
