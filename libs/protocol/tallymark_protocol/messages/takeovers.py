"""Messages by which blocks of `reserve` show that they live, and wait for a dead block's reservation."""

from __future__ import annotations

from tallymark_protocol.definitions.features import grants_metric
from tallymark_protocol.messages.base import LongList, Message, ShortMap, Text
from tallymark_protocol.messages.calls import Accounts, Call, Metrics, NodeCall, Rule
from tallymark_protocol.permissions import Permissions, Right, check_accounts, check_metrics


class LivingBlock(Message, frozen=True):
    """A block that is running."""

    account_id: int
    feature: Text
    id: Text  # of the event that made the reservation
    attempt: Text


class SignsOfLife(Call, frozen=True, tag="signs_of_life"):
    """Say that some blocks are still running. The answer is a SignsNoted."""

    blocks: LongList[LivingBlock]

    rule = Rule(Right.INGEST)

    def _check_accounts(self, permissions: Permissions) -> None:
        check_accounts(permissions, [block.account_id for block in self.blocks])

    def _check_metrics(self, permissions: Permissions) -> None:
        check_metrics(permissions, [grants_metric(block.feature) for block in self.blocks])


class StoreSignsOfLife(NodeCall, frozen=True, tag="store_signs_of_life"):
    """Pass a SignsOfLife on to the leader of some of its accounts."""

    partition: int
    blocks: list[LivingBlock]


class SignsNoted(Message, frozen=True):
    """The answer to SignsOfLife. A sign is dropped if its leader doesn't answer in time."""


class TakeoverAsk(Call, frozen=True, tag="takeover_ask"):
    """Ask whether a block may take a reservation over. The answer is a TakeoverWait."""

    account_id: int
    feature: Text
    id: Text  # of the event that made the reservation
    terms: ShortMap[Text, Text]  # the properties of the asking block's own event, which was refused
    ticket: Text  # of the last answer to this block; empty at first
    is_hurried: bool  # whether the block's timeout is about to end

    rule = Rule(Right.INGEST, accounts=Accounts.ONE, metrics=Metrics.FEATURE)


class StoreTakeoverAsk(NodeCall, frozen=True, tag="store_takeover_ask"):
    """Pass a TakeoverAsk on to the leader of its account."""

    partition: int
    call: TakeoverAsk


class TakeoverWait(Message, frozen=True):
    """The answer to TakeoverAsk."""

    # How much longer the other block has to stay silent. 0: send the event that takes over. None: the block
    # lives, or the reservation has ended, has other terms or is no block's.
    wait_ns: int | None
    ticket: str = ""  # tells the leader since when the block has been asking
