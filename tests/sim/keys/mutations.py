"""Deliberate defects that break KEY-1."""

from __future__ import annotations

from unittest import mock

from tallymark_alerts.service import AlertsService
from tallymark_protocol.permissions import Permissions
from tallymark_runtime.auth.access import Access, Caller, KeyCatalog

from ..mutation import Mutation, Patch
from ..profile import BaseOptions


def _trust_a_stale_watch() -> list[Patch]:
    """Take the watch for current without an answer of the coordinator."""
    return [(KeyCatalog, "catch_up", mock.AsyncMock())]


def _keep_the_first_permissions() -> list[Patch]:
    """Remember what a caller may do for as long as the connection lasts."""
    known: dict[Caller | None, Permissions] = {}
    original = Access.permissions

    def permissions(self: Access, caller: Caller | None) -> Permissions:
        if caller not in known:
            known[caller] = original(self, caller)
        return known[caller]

    return [(Access, "permissions", permissions)]


def _check_only_before_the_wait() -> list[Patch]:
    original = AlertsService.on_call

    async def on_call(self: AlertsService, *args: object) -> object:
        self._access = None
        return await original(self, *args)

    return [(AlertsService, "on_call", on_call)]


def _keep_deleted_keys() -> list[Patch]:
    return [(KeyCatalog, "on_delete", mock.Mock(return_value=None))]


ALL = [
    Mutation(patches.__name__.lstrip("_"), "KEY-1", BaseOptions(), patches)
    for patches in (
        _trust_a_stale_watch,
        _keep_the_first_permissions,
        _check_only_before_the_wait,
        _keep_deleted_keys,
    )
]
