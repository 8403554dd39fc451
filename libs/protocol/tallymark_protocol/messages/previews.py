"""Messages that try a series of changes to definitions, and store nothing (ADR 74)."""

from __future__ import annotations

from tallymark_protocol.messages.alerts import WebhookCreate, WebhookDelete
from tallymark_protocol.messages.base import LongList, Message
from tallymark_protocol.messages.calls import Call, NodeCall, Rule
from tallymark_protocol.messages.features import FeatureCreate, FeatureDelete, FeatureUpdate
from tallymark_protocol.messages.metrics import MetricCreate, MetricDelete, MetricUpdate
from tallymark_protocol.messages.plans import PlanCreate, PlanDelete, PlanUpdate
from tallymark_protocol.messages.senders import SenderCreate
from tallymark_protocol.permissions import Right

AlertsChange = SenderCreate | WebhookCreate | WebhookDelete  # which the alerts role makes
DefinitionChange = (
    MetricCreate
    | MetricUpdate
    | MetricDelete
    | FeatureCreate
    | FeatureUpdate
    | FeatureDelete
    | PlanCreate
    | PlanUpdate
    | PlanDelete
    | AlertsChange
)


class DefinitionsPreview(Call, frozen=True, tag="definitions_preview"):
    """Ask whether the server would accept calls, each after the earlier ones. The answer is a Previewed.

    The calls about senders and webhooks are tried last.
    """

    calls: LongList[DefinitionChange]

    rule = Rule(Right.MANAGE)


class AlertsPreview(NodeCall, frozen=True, tag="alerts_preview"):
    """The part of a DefinitionsPreview that a gateway passes to the alerts role."""

    calls: list[AlertsChange]
    records: dict[bytes, bytes | None]  # by key, what the gateway's calls would store; None: they delete it


class Previewed(Message, frozen=True):
    """The first call that the server would refuse."""

    refused: int | None = None  # its index; None: the server would accept all calls
    reason: str = ""
