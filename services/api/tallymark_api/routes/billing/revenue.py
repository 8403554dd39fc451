"""`/v1/revenue`: what was served that nobody pays for, and the definitions that allow it (ADR 64)."""

from __future__ import annotations

import contextlib
import heapq
from collections import Counter
from collections.abc import Iterator, Mapping
from decimal import Decimal
from typing import Annotated, Final

from msgspec import Meta
from msgspec.structs import replace

from tallymark import Feature, InvalidRequestError, NotFoundError, Period, Plan, TallymarkError, internal
from tallymark.answers.results import period_of_argument, wide
from tallymark.cluster.senders import Sender
from tallymark_api import limits
from tallymark_api.requests.route import Answer, ApiContext, Call, Permit, Routes
from tallymark_api.routes.allowances.features import decimals_of
from tallymark_api.stripe.refunded_credits import Refunds
from tallymark_api.stripe.unpaid_usage import UnpaidUsage
from tallymark_documents import values
from tallymark_documents.fields.kinds import interval
from tallymark_documents.periods import RangeParams, period_of
from tallymark_documents.revenue import (
    ADVICE,
    TITLES,
    AccountAmount,
    Cause,
    RevenueDocument,
    UnpaidDocument,
    UnratedDocument,
)
from tallymark_protocol.definitions.senders import reported_metric
from tallymark_protocol.messages import UnpaidList, UnpaidPage
from tallymark_protocol.metric_kinds import UNRATED_CODE, MetricKind, kind_of
from tallymark_protocol.model import PeriodType
from tallymark_protocol.periods.boundaries import PeriodSpec, month_of, resolve
from tallymark_protocol.periods.names import OWN_KINDS
from tallymark_protocol.periods.zones import TIME_END_NS, UTC
from tallymark_protocol.permissions import Right, check_right
from tallymark_protocol.rules.leaks import definition_leaks, missing_senders, sender_leaks, version_leaks
from tallymark_protocol.rules.missing_rates import MissingRate

_CURED: Final = "the feature has this rate now, but these earlier calls keep their price"
_LEDGER_CAUSES: Final[tuple[Cause, ...]] = (
    "trial_overage",
    "over_hard_limit",
    "open_debt",
    "written_off_debt",
    "unchecked",
)


class RevenueParams(RangeParams, frozen=True, kw_only=True):
    """The query parameters of `/v1/revenue`. Without a period, the check begins with last month."""

    # How many of the largest accounts to name for each cause.
    accounts: Annotated[int, Meta(ge=0, le=limits.PAGE_MAX)] = 3


_PERMIT: Final = Permit((Right.READ,), also=lambda permissions: check_right(permissions, Right.MANAGE))
ROUTES = Routes()


@ROUTES.add("GET", "/v1/revenue", {200: RevenueDocument}, _PERMIT, params=RevenueParams)
async def check_revenue(context: ApiContext, call: Call) -> Answer:
    """Show what was served that nobody pays for.

    Needs the rights `read` and `manage`.
    """
    params: RevenueParams = call.params
    last_month = month_of(month_of(context.now_ns(), UTC).start_ns - 1, UTC)
    period = period_of(params) if params.has_period else Period(last_month.start_ns, TIME_END_NS)
    if (spec := period_of_argument(period)).kind in OWN_KINDS:
        raise InvalidRequestError(
            "each account has its own current and last bill: give last-month, or a month such as 2026-11"
        )
    return Answer(200, await _Check(context, spec, params.accounts).run())


class _Check:
    """Collects one answer. A part that can't be read is named, and doesn't hide the other parts."""

    def __init__(self, context: ApiContext, spec: PeriodSpec, accounts_max: int) -> None:
        self._context, self._client = context, context.client
        self._spec, self._accounts_max = spec, accounts_max
        self._period = resolve(spec, context.now_ns(), PeriodType.CALENDAR, 1, UTC)
        self._found = RevenueDocument(
            period=interval(self._period), unpaid=[], unchecked=[], unrated=[], leaks=[], unanswered=[]
        )
        self._refunds: dict[str, Refunds] = {}  # by feature

    async def run(self) -> RevenueDocument:
        features, plans = await self._client.features.list(), await self._client.plans.list()
        for code in (one.code for one in features if one.draws):
            with self._reading(f"the feature {code}"):
                await self._add_feature(code)
        with self._reading("the usage without a rate"):
            await self._add_unrated({one.code: one for one in features})
        with self._reading("the plans"):
            await self._add_leaks(features, plans)
        with self._reading("the senders"):
            senders = await self._client.senders.list()
            if self._context.stripe is not None:
                self._found.leaks.extend(
                    missing_senders(features, plans, {one.metric_code for one in senders})
                )
            invoices = UnpaidUsage(self._client, self._period)
            with self._reading("the unpaid invoices"):
                await self._read_invoices(invoices, [one for one in senders if one.kind == "stripe"])
            for sender in senders:
                with self._reading(f"the sender {sender.id}"):
                    await self._add_sender(sender, invoices)
        with self._reading("the disputes"):
            await self._add_disputes()
        for code, refunds in self._refunds.items():
            with self._reading(f"the feature {code}"):
                await self._add_refunds(code, refunds)
        self._found.unpaid.sort(key=lambda one: (one.feature or one.metric, list(TITLES).index(one.cause)))
        return self._found

    @contextlib.contextmanager
    def _reading(self, subject: str) -> Iterator[None]:
        try:
            yield
        except TallymarkError as error:
            self._found.unanswered.append(f"{subject}: {error.message}")

    async def _add_feature(self, code: str) -> None:
        amounts: dict[Cause, dict[str, int]] = {cause: {} for cause in _LEDGER_CAUSES}
        client, requests, refunds = self._client, 0, Refunds()
        partitions = await internal.partitions(client, None, None)
        for partition in partitions:
            cursor = 0
            while cursor >= 0:
                asked = UnpaidList(partition, code, self._spec, cursor)
                page = await internal.call_new(client, asked, UnpaidPage, None)
                for row in page.rows:
                    name = row.account or str(row.account_id)
                    requests += row.unchecked_takes
                    for one in row.refunded:
                        refunds.add(name, row.account_id, one)
                    for cause in _LEDGER_CAUSES:
                        if amount := wide(getattr(row, cause)):
                            amounts[cause][name] = amount
                cursor = page.cursor
        await internal.check_unmoved(client, partitions, None, None)
        self._refunds[code] = refunds
        decimals = await decimals_of(self._context, code)
        unchecked = self._row("unchecked", code, amounts.pop("unchecked"), decimals)
        if requests:
            self._found.unchecked.append(replace(unchecked, requests=requests))
        self._found.unpaid.extend(
            self._row(cause, code, one, decimals) for cause, one in amounts.items() if one
        )

    async def _add_unrated(self, features: Mapping[str, Feature]) -> None:
        counts: dict[MissingRate, Counter[str]] = {}  # by account
        with contextlib.suppress(NotFoundError):  # the first such usage creates the metric
            keys = MissingRate._fields
            async for one in self._client.list_totals(UNRATED_CODE, self._period, group_by=keys, alone=True):
                counts.setdefault(MissingRate.of_group(one.group), Counter())[one.account] += one.value.sum
        self._found.unrated.extend(
            UnratedDocument(
                feature=missing.feature,
                model=missing.variant,
                kind=missing.kind,
                count=str(amounts.total()),
                billed_as=missing.billed_as or None,
                advice=missing.cure(features[missing.feature]) or _CURED,
                account_count=len(amounts),
                accounts=self._largest(amounts, None),
            )
            for missing, amounts in sorted(counts.items())
            if missing.feature in features
        )

    async def _add_leaks(self, features: list[Feature], plans: list[Plan]) -> None:
        leaks = self._found.leaks
        leaks.extend(definition_leaks(features, plans))
        subscribers = await self._client.plans.subscriber_counts()
        for plan in plans:
            held = {version for version, count in subscribers.get(plan.code, {}).items() if count}
            for earlier in await self._client.plans.versions(plan.code) if held - {plan.version} else ():
                if earlier.version in held:
                    leaks.extend(version_leaks(earlier, plan, features))

    async def _read_invoices(self, invoices: UnpaidUsage, senders: list[Sender]) -> None:
        if self._context.stripe is None or not senders:
            return
        debtors, gaps = await self._context.stripe.debtors()
        self._found.unanswered.extend(f"the unpaid invoices: {text}" for text in gaps)
        for sender in senders:
            if (report_log := await self._context.metrics.lookup(sender.ledger_code)) is not None:
                invoices.add_sender(sender, report_log.places or 0)
        await invoices.add(debtors)

    async def _add_sender(self, sender: Sender, invoices: UnpaidUsage) -> None:
        self._found.leaks.extend(sender_leaks(sender.id, kind=sender.kind, late=sender.late))
        code = reported_metric(sender.metric_code)
        feature = MetricKind.OVERAGE.name_in(code) if kind_of(code) is MetricKind.OVERAGE else None

        def add(row: UnpaidDocument) -> None:
            if row.account_count:
                self._found.unpaid.append(replace(row, sender=sender.id, metric=None if feature else code))

        unreported = sender.unreported
        largest = [AccountAmount(name, f"{Decimal(amount):f}") for name, amount in unreported.largest]
        add(
            replace(
                self._row("unreported", feature, {}, None),
                amount=f"{Decimal(unreported.amount):f}",
                account_count=unreported.accounts,
                accounts=largest[: self._accounts_max],
            )
        )
        if (schema := await self._context.metrics.lookup(sender.uninvoiced_code)) is not None:
            totals = self._client.list_totals(schema.code, self._period, alone=True)
            paid = invoices.paid_after_all[sender.id]
            amounts = {
                one.account: rest async for one in totals if (rest := one.value.sum - paid[one.account_id])
            }
            add(self._row("uninvoiced", feature, amounts, schema.places))
        if unpaid := +invoices.unpaid[sender.id]:
            named = {account for account, _ in unpaid.most_common(self._accounts_max)}
            amounts = {
                await self._name_of(account, feature) if account in named else str(account): amount
                for account, amount in unpaid.items()
            }
            add(self._row("unpaid_invoices", feature, amounts, invoices.places[sender.id]))

    async def _name_of(self, account: int | None, feature: str | None) -> str:
        if account is None:
            return "(no account)"
        if feature is None:
            return (await self._client.bill(account)).account
        (month,) = await self._client.feature_usage(account, feature, "current")
        return month.account

    async def _add_disputes(self) -> None:
        used: dict[str, Counter[str]] = {}  # by feature and account
        for one in await self._context.stripe.disputed_credits() if self._context.stripe else ():
            if one.feature in self._refunds:
                self._refunds[one.feature].leave_out(one)
            if not (one.is_open or self._period.start_ns <= one.changed_ns < self._period.end_ns):
                continue
            if one.used is None:
                self._found.unanswered.append(
                    f"disputed credits of {one.feature}: a join moved them, and an account was erased"
                )
            elif one.disputed:
                name = (
                    "(erased)" if one.account_id is None else await self._name_of(one.account_id, one.feature)
                )
                used.setdefault(one.feature, Counter())[name] += one.disputed
        for code, amounts in used.items():
            decimals = await decimals_of(self._context, code)
            self._found.unpaid.append(self._row("disputed_credits", code, amounts, decimals))

    async def _add_refunds(self, code: str, refunds: Refunds) -> None:
        if amounts := refunds.by_account(self._period):
            decimals = await decimals_of(self._context, code)
            self._found.unpaid.append(self._row("refunded_credits", code, amounts, decimals))

    def _row(
        self, cause: Cause, feature: str | None, amounts: Mapping[str, int], decimals: int | None
    ) -> UnpaidDocument:
        return UnpaidDocument(
            cause=cause,
            title=TITLES[cause],
            advice=ADVICE[cause],
            feature=feature,
            unit=feature and self._context.metrics.unit_name(feature),
            amount=values.shown(sum(amounts.values()), decimals),
            account_count=len(amounts),
            accounts=self._largest(amounts, decimals),
        )

    def _largest(self, amounts: Mapping[str, int], decimals: int | None) -> list[AccountAmount]:
        names = heapq.nsmallest(self._accounts_max, amounts, key=lambda name: (-abs(amounts[name]), name))
        return [AccountAmount(name, values.shown(amounts[name], decimals)) for name in names]
