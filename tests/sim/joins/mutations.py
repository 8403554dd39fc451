"""Deliberate defects of joins. The profile `joins` must notice each, by the rule that the defect breaks."""

from __future__ import annotations

import itertools
from typing import Any

import msgspec

from tallymark_ingest.accounts import joins as join_admin
from tallymark_ingest.operations import join_credits
from tallymark_protocol.rules.joins import Joins
from tallymark_query import joined_reads

from ..calls.simulation import Options
from ..mutation import Mutation, Patch


def _list_the_joined_account_too() -> list[Patch]:
    original = Joins.changed

    def changed(self: Joins, uid: int, buckets: list[tuple[int, int]]) -> list[int]:
        return [
            account for account in original(self, uid, buckets) if self.contributions(account, uid, buckets)
        ]

    return [(Joins, "changed", changed)]


def _add_sets_up() -> list[Patch]:
    original = joined_reads.Members.take

    def take(self: Any, event: Any, ordered: Any) -> None:
        original(self, msgspec.structs.replace(event, value=f"{event.account_id} {event.value}"), ordered)

    return [(joined_reads.Members, "take", take)]


def _join_sealed_periods() -> list[Patch]:
    async def open_since(*_: Any) -> dict[int, int]:
        return {}

    return [(join_admin.JoinAdmin, "_open_since", open_since)]


def _tell_no_query_node() -> list[Patch]:
    async def tell(*_: Any) -> None:
        return

    return [(join_admin.JoinAdmin, "_tell_query_nodes", tell)]


def _grant_at_each_attempt() -> list[Patch]:
    original, numbers = join_credits.grant_event, itertools.count()

    def grant_event(*args: Any, **terms: Any) -> Any:
        event = original(*args, **terms)
        is_repeat = event.id in seen
        seen.add(event.id)
        return msgspec.structs.replace(event, id=f"again {next(numbers)}") if is_repeat else event

    seen: set[Any] = set()
    return [(join_credits, "grant_event", grant_event)]


def _forget_earlier_joins() -> list[Patch]:
    async def kept(*_: Any) -> list[Any]:
        return []

    return [(join_admin.JoinAdmin, "_kept", kept)]


ALL = [
    Mutation("list_the_joined_account_too", "JOIN-1", Options(), _list_the_joined_account_too),
    Mutation("add_sets_up", "JOIN-1", Options(), _add_sets_up),
    Mutation("tell_no_query_node", "JOIN-2", Options(), _tell_no_query_node),
    Mutation("join_sealed_periods", "JOIN-3", Options(), _join_sealed_periods),
    Mutation("grant_at_each_attempt", "JOIN-4", Options(), _grant_at_each_attempt),
    Mutation("forget_earlier_joins", "JOIN-4", Options(), _forget_earlier_joins),
]
