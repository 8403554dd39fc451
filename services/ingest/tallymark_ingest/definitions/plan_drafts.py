"""Checks the plan that a WhatIfStep tries, and gives it the record that a stored version would have."""

from __future__ import annotations

from msgspec.structs import replace

from tallymark_ingest.cluster.node_releases import check_nodes
from tallymark_ingest.definitions.plans import read_features
from tallymark_protocol import limits
from tallymark_protocol.definitions.plans import PlanRecord, check_name, check_plan
from tallymark_protocol.errors import InvalidRequestError
from tallymark_protocol.messages import WhatIfStep
from tallymark_runtime.catalogs.plans import read_plans
from tallymark_runtime.cluster.records import feature_of
from tallymark_runtime.coordinator.port import Coordinator


async def draft_record(coordinator: Coordinator, step: WhatIfStep) -> PlanRecord:
    """Return the record of a step's plan.

    Raises:
        InvalidRequestError: the plan breaks a rule, or can't take the other plan's place.
        NotFoundError: there is no such plan to replace, no such version, or no such feature.
        UnavailableError: a store runs an older release.
    """
    plan = step.plan
    check_plan(plan)
    check_name(step.instead_of, "the plan code")
    if not 0 <= step.months <= limits.WHAT_IF_MONTHS_MAX:
        raise InvalidRequestError(f"months must be 0 to {limits.WHAT_IF_MONTHS_MAX}, not {step.months}")
    if plan.kind == "pack":
        raise InvalidRequestError(f"{plan.code!r} is a pack, which has no subscribers to replay")
    await check_nodes(coordinator, lambda node: node.knows_terms, "can't replay plans", ["store"])
    known = await read_plans(coordinator, step.instead_of)
    if known.current(step.instead_of) is None and step.instead_of == plan.code:
        if not plan.default:
            raise InvalidRequestError(
                f"the new plan {plan.code!r} has no accounts yet: name in instead_of the plan whose accounts "
                "would get it"
            )
    else:
        replaced = known.find(step.instead_of, None).plan
        if replaced.kind != plan.kind:
            raise InvalidRequestError(
                f"a plan of the kind {plan.kind!r} can't replace {replaced.code!r}, which is of the kind "
                f"{replaced.kind!r}"
            )
        if replaced.default and replaced.code != plan.code and step.versions is None:
            check_plan(replace(plan, default=True, term="month"))
        for version in set(step.versions or ()):
            known.find(step.instead_of, version)
    features = await read_features(coordinator, plan)
    return PlanRecord(plan, {code: feature_of(features[code]).uid for code in plan.features})
