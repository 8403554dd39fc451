"""`client.plans`: defining plans, listing their subscribers, and migrating subscribers between versions."""

from __future__ import annotations

import builtins
import re
from collections import Counter
from collections.abc import AsyncIterator, Iterable
from typing import Final, Literal

import msgspec

from tallymark.answers.subscriptions import AllowanceChange, Migration, Subscription, subscription_of
from tallymark.answers.what_if import WhatIf, what_if_of
from tallymark.cluster.conditional_updates import Ask, change, delete
from tallymark.cluster.operations import AsyncOperations
from tallymark.connections.amounts import (
    scaled_plan,
)
from tallymark.connections.calls import AsyncCalls
from tallymark.connections.gateways import details_repeated
from tallymark_protocol import messages
from tallymark_protocol.amounts import with_decimals
from tallymark_protocol.definitions.plans import check_name, check_plan, is_same_definition
from tallymark_protocol.errors import AlreadyExistsError, InvalidRequestError, NotFoundError
from tallymark_protocol.messages import MigrationResult, PlansResult, SubscriptionsResult
from tallymark_protocol.model import Plan
from tallymark_protocol.wire.codec import checked, decode

# The number of partitions, a partition, and a position in it.
_CURSOR: Final = re.compile(r"(\d{1,6})\.(\d{1,6})\.(\d{1,12})")


class AsyncPlans:
    """Plan definitions: `client.plans`.

    Every call takes `timeout`, in seconds, and raises `UnavailableError` if the service doesn't respond in
    time.
    """

    def __init__(self, client: AsyncCalls, operations: AsyncOperations) -> None:
        self._client = client
        self._operations = operations

    async def _ask(self, call: messages.PlanCall, timeout: float | None) -> builtins.list[Plan]:
        found = await self._client._call_new(call, PlansResult, timeout)
        return with_decimals(found.plans, found.decimals)

    async def create(self, plan: Plan, *, timeout: float | None = None) -> Plan:
        """Create a plan, and return it with its version.

        Raises:
            AlreadyExistsError: the code is in use. If the error's `identical` is True, the existing plan
                equals this one.
            NotFoundError: one of the plan's features doesn't exist.
            InvalidRequestError: the definition is invalid.
        """
        plan, timeout = await scaled_plan(self._client, plan, timeout)
        check_plan(plan)
        try:
            return (await self._ask(messages.PlanCreate(plan), timeout))[0]
        except AlreadyExistsError as error:
            if error.identical and details_repeated(error):  # the answer to an earlier try was lost
                return await self.get(plan.code, timeout=timeout)
            raise

    async def update(self, plan: Plan, *, timeout: float | None = None) -> Plan:
        """Store a new version of a plan, and return it. An unchanged definition makes no version.

        Subscribers keep their version until you `migrate` them. Accounts on the default plan get the new
        version immediately. If `plan.version` isn't 0, as in a plan from `get`, the update is refused unless
        that is still the current version.

        Raises:
            NotFoundError: no plan has this code, or one of the features doesn't exist.
            InvalidRequestError: the definition is invalid, or is based on an outdated version.
        """
        plan, timeout = await scaled_plan(self._client, plan, timeout)
        check_plan(plan)

        async def attempt(ask: Ask) -> Plan:
            current = await self.get(plan.code, timeout=timeout)
            if plan.version not in {0, current.version} and not is_same_definition(plan, current):
                raise InvalidRequestError(
                    f"the plan {plan.code!r} is at version {current.version}, not {plan.version}: read it "
                    "again"
                )
            asked = messages.PlanUpdate(msgspec.structs.replace(plan, version=current.version))
            found: PlansResult = await ask(asked, PlansResult)
            return with_decimals(found.plans[0], found.decimals)

        return await change(self._client, attempt, timeout)

    async def preview(self, plan: Plan, *, timeout: float | None = None) -> Plan:
        """Return a plan with the version that `create` or `update` would give it, and store nothing.

        Raises as they do.
        """
        plan, timeout = await scaled_plan(self._client, plan, timeout)
        check_plan(plan)
        return (await self._ask(messages.PlanPreview(plan), timeout))[0]

    async def what_if(
        self,
        plan: Plan,
        *,
        instead_of: str | None = None,
        versions: Iterable[int] | None = None,
        months: int = 3,
        timeout: float | None = None,
    ) -> WhatIf:
        """Replay the last months of a plan's accounts as if they had had `plan`, and store nothing.

        The result has each account and each feature whose allowance would change: who would have been over or
        refused, from which day and by how much, beside what has happened.

        Args:
            plan: a changed plan, a new plan, or a stored version.
            instead_of: the code of the plan whose accounts are replayed; None means the code of `plan`.
            versions: replay only the subscribers of these versions, as a migration moves them.
            months: the number of whole billing months before each account's current month, up to 12.
            timeout: in seconds, for each step.

        Raises:
            NotFoundError: there is no such plan to replace, no such version, or no such feature.
            InvalidRequestError: the definition is invalid, or a new plan lacks `instead_of`.
        """
        plan, timeout = await scaled_plan(self._client, plan, timeout)
        check_plan(plan)
        code = plan.code if instead_of is None else instead_of
        listed = None if versions is None else [*versions]
        step = checked(messages.WhatIfStep(0, plan, code, listed, months), "a replay")
        partitions, pages = await self._client._partitions(None, timeout), []
        for partition in partitions:
            cursor = 0
            while cursor >= 0:
                asked = msgspec.structs.replace(step, partition=partition, cursor=cursor)
                page = await self._client._call_new(asked, messages.WhatIfPage, timeout)
                pages.append(page)
                cursor = page.cursor
        await self._client._check_unmoved(partitions, None, timeout)
        return await what_if_of(step, pages)

    async def get(self, code: str, *, version: int | None = None, timeout: float | None = None) -> Plan:
        """Return a plan's current version, or an earlier one.

        Raises:
            NotFoundError: there is no such plan or version.
        """
        for plan in reversed(await self.versions(code, timeout=timeout)):
            if version in {None, plan.version}:
                return plan
        raise NotFoundError(f"the plan {code!r} has no version {version!r:.40}")

    async def versions(self, code: str, *, timeout: float | None = None) -> builtins.list[Plan]:
        """Return all versions of a plan, oldest first. Raises as `get`."""
        check_name(code, "the plan code")
        return await self._ask(messages.PlanList(code), timeout)

    async def list(self, *, timeout: float | None = None) -> builtins.list[Plan]:
        """Return the current version of every plan, sorted by code."""
        return await self._ask(messages.PlanList(), timeout)

    async def delete(self, code: str, *, timeout: float | None = None) -> None:
        """Delete a plan. Earlier bills still name it.

        Raises:
            NotFoundError: no plan has this code.
            InvalidRequestError: the plan has subscribers.
        """

        async def attempt(ask: Ask) -> None:
            current = await self.get(code, timeout=timeout)
            await delete(ask, messages.PlanDelete(code, current.version), PlansResult)

        await change(self._client, attempt, timeout)

    async def subscriber_counts(self, *, timeout: float | None = None) -> dict[str, dict[int, int]]:
        """Return, by plan and version, the number of accounts that are subscribed or scheduled to be."""
        found = await self._client._call_new(messages.SubscriberCount(), messages.SubscriberCounts, timeout)
        return found.counts

    async def subscribers(
        self, code: str | None = None, *, timeout: float | None = None
    ) -> AsyncIterator[Subscription]:
        """Iterate over the current and scheduled subscriptions to a plan, or to all plans.

        `timeout` applies per page.
        """
        cursor = None
        while cursor != "":
            found, cursor = await self._page(code, cursor or "", timeout)
            for one in found:
                yield one

    async def _page(
        self, code: str | None, cursor: str, timeout: float | None
    ) -> tuple[builtins.list[Subscription], str]:
        """Return a page of subscriptions, and the cursor of the next page; "" at the end."""
        partitions = await self._client._partitions(None, timeout)
        match = _CURSOR.fullmatch(cursor or f"{len(partitions)}.0.0")
        if match is None:
            raise InvalidRequestError(f"{cursor!r:.80} is not a cursor of subscribers")
        count, partition, position = map(int, match.groups())
        asked = checked(messages.SubscriberList(partition, code or "", position), "the plan code")
        page = await self._client._call_new(asked, SubscriptionsResult, timeout)
        await self._client._check_unmoved(range(count), None, timeout)
        partition, position = (partition, page.cursor) if page.cursor >= 0 else (partition + 1, 0)
        following = f"{count}.{partition}.{position}" if partition < count else ""
        return [*map(subscription_of, page.subscriptions)], following

    async def migrate(
        self,
        code: str,
        *,
        version: int | None = None,
        from_version: int | None = None,
        when: Literal["now", "month_end", "term_end"] | None = None,
        preview: bool = False,
        timeout: float | None = None,
    ) -> Migration:
        """Move a plan's subscribers to another version.

        They keep their usage, rollover, quantity and overrides. This is an operation: the server finishes it
        even if the caller stops waiting. The call is safe to retry.

        Args:
            code: the plan's code.
            version: the version that the subscribers get; None means the current version.
            from_version: migrate only the subscribers of this version; None means those of every earlier
                version.
            when: "now", "month_end" or "term_end". By default, a smaller allowance takes effect at the end of
                each account's term.
            preview: only return what would change.
            timeout: in seconds, for each step.

        Raises:
            NotFoundError: there is no such plan or version.
        """
        target = await self.get(code, version=version, timeout=timeout)
        request = checked(messages.MigrateRequest(code, target.version, from_version, when), "a migration")
        if preview:
            found = await self._previewed(request, timeout)
        else:
            found = decode(MigrationResult, (await self._operations._run(request, timeout)).result)
        changes = [
            AllowanceChange(from_version=plan.version, feature=feature, before=before, after=after)
            for plan in await self.versions(code, timeout=timeout)
            if plan.version in found.at_once or plan.version in found.scheduled
            for feature in sorted({*plan.features, *target.features})
            if (before := plan.features.get(feature)) != (after := target.features.get(feature))
        ]
        return Migration(
            plan=code,
            version=target.version,
            at_once=found.at_once,
            scheduled=found.scheduled,
            changes=changes,
        )

    async def _previewed(self, request: messages.MigrateRequest, timeout: float | None) -> MigrationResult:
        at_once, scheduled = Counter[int](), Counter[int]()
        terms = request.plan, request.version, request.from_version, request.when
        partitions = await self._client._partitions(None, timeout)
        for partition in partitions:
            cursor = 0
            while cursor >= 0:
                step = messages.MigrationStep(partition, *terms, cursor, is_preview=True)
                page = await self._client._call(step, MigrationResult, timeout)
                at_once.update(page.at_once)
                scheduled.update(page.scheduled)
                cursor = page.cursor
        await self._client._check_unmoved(partitions, None, timeout)
        return MigrationResult(request.version, dict(at_once), dict(scheduled))
