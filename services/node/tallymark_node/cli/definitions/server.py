"""The calls to a server: reading its definitions and their usage, and making changes."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from functools import partial

from msgspec.structs import replace

from tallymark import AsyncClient, EventSource, Feature, MetricSchema, Period, Plan, internal
from tallymark.reading.kept_time import in_kept_time, unless_deleted
from tallymark_alerts.webhooks.calls import check_secret
from tallymark_documents import values
from tallymark_node.cli.definitions.absent import ACCOUNTS_COUNTED_MAX, Usage, metrics_of, reasons_to_stay
from tallymark_node.cli.definitions.changes import Change, changes_of
from tallymark_node.cli.definitions.entries import (
    Definitions,
    EntryError,
    FileDocument,
    Present,
    SenderEntry,
    WebhookEntry,
)
from tallymark_node.cli.definitions.file import at, definitions_of
from tallymark_node.cli.text.allowances import feature_decimals
from tallymark_protocol.messages import LoadList, LoadsResult
from tallymark_protocol.periods.boundaries import ALL_TIME
from tallymark_protocol.rules.leaks import Leak, definition_leaks, sender_leaks


async def read_present(client: AsyncClient) -> Present:
    """Return a server's definitions."""
    return Present(
        metrics={one.code: one for one in await client.metrics.list() if not one.is_internal},
        features={one.code: one for one in await client.features.list()},
        plans={one.code: one for one in await client.plans.list()},
        decimals=await feature_decimals(client),
        senders=await client.senders.list(),
        webhooks=await client.webhooks.list(),
        subscribers=await client.plans.subscriber_counts(),
    )


async def find_changes(
    client: AsyncClient, document: FileDocument, *, keep_because: str = ""
) -> tuple[list[Change], list[Leak]]:
    """Return what it takes to apply a file, and the leaks that the file allows. Change nothing.

    With `keep_because`, unused definitions stay, too.

    Raises:
        EntryError: an entry is invalid, or no series of calls makes its change.
    """
    present = await read_present(client)
    wanted = definitions_of(document, present)
    usage = await _read_usage(client, wanted, present)
    reasons = reasons_to_stay(document, wanted, present, usage, otherwise=keep_because)
    changes = changes_of(document, wanted, present, usage, reasons)
    leaks = list(definition_leaks(wanted.features.values(), wanted.plans.values()))
    for label, sender in document.senders.items():
        leaks += sender_leaks(label, kind=sender.target[0], late=sender.late)
    return changes, leaks


async def _read_usage(client: AsyncClient, wanted: Definitions, present: Present) -> Usage:
    usage = Usage()
    codes = {code for code, one in present.metrics.items() if one != wanted.metrics.get(code)}
    for code, feature in present.features.items():
        if feature != wanted.features.get(code):
            codes.update(metrics_of(feature))
    for code in sorted(codes):
        accounts = await unless_deleted(_accounts_of(client, code, ALL_TIME))
        if accounts is None:
            usage.partly_deleted.add(code)
            accounts = await in_kept_time(partial(_accounts_of, client, code))
        usage.accounts[code] = accounts
        if code in present.metrics and not accounts and await _has_uncounted_events(client, code):
            usage.uncounted.add(code)
    if present.features.keys() - wanted.features.keys():
        for code, counts in present.subscribers.items():
            for plan in await client.plans.versions(code) if code in present.plans else ():
                usage.subscribed.update(plan.features if counts.get(plan.version) else ())
        async for subscription in client.plans.subscribers():
            usage.subscribed.update(subscription.overrides)
    return usage


async def _accounts_of(client: AsyncClient, code: str, period: Period) -> set[int]:
    accounts = set()
    async for total in client.list_totals(code, period):
        accounts.add(total.account_id)
        if len(accounts) >= ACCOUNTS_COUNTED_MAX:
            break
    return accounts


async def _has_uncounted_events(client: AsyncClient, code: str) -> bool:
    # `loads.list` omits the voided events.
    parts: LoadsResult = await internal.call(client, LoadList(code), LoadsResult, None)
    return bool(parts.loads or await client.corrections.list(code))


def read_secrets(changes: Sequence[Change], environment: Mapping[str, str]) -> dict[str, str]:
    """Return the secrets that some changes need, by variable.

    Raises EntryError, which never quotes a secret.
    """
    found = {}
    for change in changes:
        if isinstance(new := change.new, SenderEntry | WebhookEntry) and new.secret_env is not None:
            path = (change.section, change.key, "secret_env")
            given = environment.get(new.secret_env)
            secret = given and given.rstrip("\r\n")  # a pasted value often ends with a line break
            if secret is None or (not secret and isinstance(new, SenderEntry) and new.target[0] == "stripe"):
                raise EntryError(path, f"the environment variable {new.secret_env} is not set")
            if isinstance(new, WebhookEntry):
                with at(*path):
                    check_secret(secret)
            found[new.secret_env] = secret
    return found


async def make(client: AsyncClient, change: Change, secrets: Mapping[str, str]) -> str:
    """Make one change. Return a warning if its sender or webhook is paused. Raises what the SDK raises."""
    is_new = change.action == "create"
    match change.new:
        case MetricSchema() as metric if is_new:
            await client.metrics.create(metric)
        case MetricSchema() as metric:
            # An update without a source keeps the metric's source, and an empty source removes it.
            await client.metrics.update(replace(metric, source=metric.source or EventSource()))
        case Feature() as feature:
            await (client.features.create if is_new else client.features.update)(feature)
        case Plan() as plan:
            await (client.plans.create if is_new else client.plans.update)(plan)
        case SenderEntry() as sender:
            made = await internal.create_from_file(
                client.senders.create,
                sender.metric,
                secret=secrets[sender.secret_env] if sender.secret_env else "",
                kind=sender.kind,
                url=sender.url,
                event_name=sender.event_name,
                name=sender.name,
                account_ids=map(values.account, sender.accounts),
                report_time=sender.report_time,
                in_units=sender.in_units,
                late=sender.late,
            )
            if made.late != sender.late:  # `create` keeps a setting that the file no longer states
                await client.senders.update(made.id, late=sender.late)
            return made.paused and f"the sender {made.id} is paused: {made.paused}"
        case WebhookEntry() as webhook:
            hook = await internal.create_from_file(
                client.webhooks.create,
                webhook.url,
                secrets[webhook.secret_env],
                account_ids=map(values.account, webhook.accounts),
                metric_codes=webhook.metrics,
                description=webhook.description,
            )
            return hook.paused and f"the webhook {hook.id} is paused: {hook.paused}"
        case None:
            assert change.action == "delete", "what is kept needs no call"
            await getattr(client, change.section).delete(change.key)
    return ""
