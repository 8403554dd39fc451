"""Reads the roll-forwards of a page of accounts: the stored ones, and those of open months."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Awaitable, Callable, Iterable, Mapping, Sequence
from typing import NamedTuple

from tallymark_framing.turns import Turns
from tallymark_protocol.definitions.debt_moves import BACK_SUFFIX
from tallymark_protocol.messages import (
    REVIEWED_MONTHS,
    AccountCredits,
    Consistency,
    CreditsFeature,
    CreditsRead,
    StoreBills,
    StoredCredits,
)
from tallymark_protocol.rules.joins import JoinRecord, name_of
from tallymark_protocol.values.identifiers import partition_of
from tallymark_query.roll_forwards.months import LOST, NOTHING, Facts, Month, decode_month
from tallymark_query.roll_forwards.purchases import Part, Unit
from tallymark_runtime.stores.requests import Asking

Wanted = dict[int, tuple[int, list[str]]]  # as `CreditsRead.accounts`


class Buyer(NamedTuple):
    """An account's roll-forwards."""

    stored: AccountCredits
    months: dict[int, Month]  # those that aren't stored yet, or else the stored one that was asked for


class Page(NamedTuple):
    """A store's answer, with its accounts' roll-forwards."""

    stored: StoredCredits
    decimals: int
    buyers: list[Buyer]


class RollForwardReader:
    """Reads roll-forwards for one call. Its methods raise TallymarkError.

    Args:
        asking: asks the stores.
        partition_count: of the cluster.
        joins: all joins that have moved credits, also earlier ones.
        decimals: returns the decimals of a feature's amounts; None if an earlier release has deleted it.
    """

    def __init__(
        self,
        asking: Asking,
        partition_count: int,
        joins: Sequence[JoinRecord],
        decimals: Callable[[CreditsFeature], Awaitable[int | None]],
    ) -> None:
        self._asking, self._count, self._decimals = asking, partition_count, decimals
        self._joined = sorted({one.account_id for one in joins})
        # By an account, a feature and a grant's offset, the account and the id that its credits may have got.
        self._moves = defaultdict[tuple[int, str, int], list[tuple[int, str]]](list)
        self._origins: dict[str, int] = {}  # by the id of a moved grant, where a separation returns it
        self._received = defaultdict[tuple[int, str], list[str]](list)  # those ids, by account and feature
        for join in joins:
            for credit in join.credits:
                name = name_of(join, credit)
                self._moves[join.account_id, credit.feature, credit.offset].append((join.into_id, name))
                self._origins[name] = join.account_id
                self._received[join.into_id, credit.feature].append(name)
                self._received[join.account_id, credit.feature].append(name + BACK_SUFFIX)

    def joined_in(self, partition: int) -> list[int]:
        """Return a partition's accounts whose credits a join may have moved."""
        return [one for one in self._joined if partition_of(one, self._count) == partition]

    async def page(self, partition: int, read: CreditsRead) -> Page:
        """Return the roll-forwards of a page."""
        stored = await self._ask(partition, read)
        if (feature := stored.feature) is None or (decimals := await self._decimals(feature)) is None:
            return Page(stored, 0, [])
        last, final = stored.month, range(*stored.final_months)
        unit, turns = Unit(feature.unit, decimals), Turns()
        facts = await self._facts(feature, unit, last, stored.accounts)
        befores, reviewed = dict[int, Month](), defaultdict[int, Wanted](dict)  # the latter by first month
        for one in (one for one in stored.accounts if one.first_month <= last):
            await turns.step()
            account, first = one.account_id, one.first_month
            if first - 1 in one.records or first - 1 in final:
                befores[account] = _stored_month(one, first - 1)
                if facts[account].needs_review(first, befores[account], has_recurring=one.has_recurring):
                    reviewed[first][account] = first - REVIEWED_MONTHS, []
        corrections = {}
        for first, wanted in reviewed.items():
            accounts = await self.accounts(feature, first - 1, wanted)
            past = await self._facts(feature, unit, first - 1, accounts)
            for one in accounts:
                await turns.step()
                months = range(one.first_month, first)
                booked = {at: _stored_month(one, at) for at in months}
                account = one.account_id
                corrections[account] = facts[account].corrections(
                    first, befores[account], past[account], booked
                )
        buyers = []
        for one in stored.accounts:
            account, first, months = one.account_id, one.first_month, range(one.first_month + 1, last + 1)
            if first <= last:
                found = {
                    first: facts[account].month(first, befores.get(account), corrections.get(account, ()))
                }
                for month in months:
                    await turns.step()
                    found[month] = facts[account].month(month)
            else:
                found = {} if read.ended_ns else {last: decode_month(one.records[last])}
            buyers.append(Buyer(one, found))
            await turns.step()
        return Page(stored, decimals, buyers)

    async def accounts(
        self, feature: CreditsFeature, month: int, wanted: Wanted, *, has_texts: bool = False
    ) -> list[AccountCredits]:
        """Read some accounts of any partitions."""
        by_partition, found = defaultdict[int, Wanted](dict), []
        for account, asked in wanted.items():
            by_partition[partition_of(account, self._count)][account] = asked
        for partition, own in sorted(by_partition.items()):
            while own:
                read = CreditsRead(month, feature.uid, has_texts=has_texts, accounts=own)
                stored = await self._ask(partition, read)
                if stored.feature is not None and stored.feature.uid == feature.uid:
                    found += stored.accounts
                own = (
                    {} if stored.after is None else {at: one for at, one in own.items() if at > stored.after}
                )
        return found

    async def _facts(
        self, feature: CreditsFeature, unit: Unit, month: int, buyers: Sequence[AccountCredits]
    ) -> dict[int, Facts]:
        """Follow the buyers' credits through all joins and separations."""
        received = await self._received_grants(feature, month, buyers)
        purchases = [
            (one, [Part(one.account_id, credit)])
            for one in buyers
            for credit in one.credits
            if (one.account_id, credit.offset) not in received
        ]
        unknown = {one.account_id: dict(one.unknown) for one in buyers}
        moving = purchases
        while moving := [one for one in moving if one[1][-1].credit.is_moved]:
            wanted: Wanted = {}
            for buyer, parts in moving:
                for holder, name in self._successors(feature, parts[-1]):
                    first, names = wanted.get(holder, (buyer.first_month, []))
                    names.append(name)
                    wanted[holder] = min(first, buyer.first_month), names
            holders = await self.accounts(feature, month, wanted)
            found = {
                (one.account_id, credit.name): (one, credit) for one in holders for credit in one.credits
            }
            followed = []
            for buyer, parts in moving:
                places = (one for one in self._successors(feature, parts[-1]) if one in found)
                if (place := next(places, None)) is not None and Part(place[0], found[place][1]) not in parts:
                    parts.append(Part(place[0], found[place][1]))
                    unknown[buyer.account_id] |= found[place][0].unknown
                    followed.append((buyer, parts))
            moving = followed
        return _facts_of(buyers, purchases, unit, unknown)

    async def _received_grants(
        self, feature: CreditsFeature, month: int, buyers: Sequence[AccountCredits]
    ) -> set[tuple[int, int]]:
        """Return the account and the offset of the grants that joins have given to some accounts.

        A store leaves most of them out, but it doesn't know those of joins before rules version 14.
        """
        wanted = {
            one.account_id: (month, self._received[one.account_id, feature.code])
            for one in buyers
            if one.credits and (one.account_id, feature.code) in self._received
        }
        found = await self.accounts(feature, month, wanted)
        return {(one.account_id, credit.offset) for one in found for credit in one.credits}

    def _successors(self, feature: CreditsFeature, part: Part) -> list[tuple[int, str]]:
        """Return the accounts and the ids of the grants to which a grant's credits may have moved."""
        name = part.credit.name
        returned = [(self._origins[name], name + BACK_SUFFIX)] if name in self._origins else []
        return returned + self._moves.get((part.holder, feature.code, part.credit.offset), [])

    async def _ask(self, partition: int, read: CreditsRead) -> StoredCredits:
        # What a closing stores must have all that was acknowledged.
        return await self._asking.ask(
            partition, StoreBills(partition, read, Consistency.QUORUM), StoredCredits
        )


def _stored_month(account: AccountCredits, month: int) -> Month:
    if month in account.records:
        return decode_month(account.records[month])
    return LOST if month in account.lost else NOTHING


def _facts_of(
    buyers: Sequence[AccountCredits],
    purchases: Iterable[tuple[AccountCredits, list[Part]]],
    unit: Unit,
    unknown: Mapping[int, Mapping[int, str]],
) -> dict[int, Facts]:
    paid = defaultdict[int, list[list[Part]]](list)
    for buyer, parts in purchases:
        if any(part.credit.is_paid for part in parts):
            paid[buyer.account_id].append(parts)
    return {
        one.account_id: Facts(paid[one.account_id], unit, one.debts, unknown[one.account_id])
        for one in buyers
    }
