"""A partition's membership: encodes and decodes membership records, and chooses the next change.

Pure functions.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import NamedTuple

import msgspec

from tallymark_protocol.errors import RemoteProtocolError
from tallymark_store.replication.ports import Member, Membership

MEMBERS_MAX = 64


def encode_members(members: tuple[Member, ...]) -> bytes:
    """Return the payload of a membership record."""
    return msgspec.msgpack.encode([(member.node_id, member.copy_id) for member in members])


def decode_members(data: bytes) -> tuple[Member, ...]:
    """Decode a membership record's payload.

    Raises:
        RemoteProtocolError: the payload is malformed.
    """
    try:
        pairs = msgspec.msgpack.decode(data, type=list[tuple[str, str]])
    except msgspec.DecodeError as error:
        raise RemoteProtocolError(f"malformed membership record: {error}") from None
    if not 0 < len(pairs) <= MEMBERS_MAX or len({node for node, _ in pairs}) != len(pairs):
        raise RemoteProtocolError("malformed membership record: no members, too many, or a node twice")
    return tuple(Member(node, copy_id) for node, copy_id in pairs)


class ReplicaView(NamedTuple):
    """A node's replica, as the leader knows it."""

    copy_id: str  # "" until the replica has responded
    is_alive: bool  # is undamaged, and has responded within a lease time
    has_caught_up: bool


def next_membership(
    membership: Membership, assignment: tuple[str, ...], own_node: str, copies: Mapping[str, ReplicaView]
) -> tuple[Member, ...] | None:
    """Return the members after adding or removing one replica; None if no change is due and safe.

    A change is proposed only if a majority of the resulting members is alive and has caught up, so that the
    change itself can be committed. The leader never removes itself: it hands the leadership over first.
    """
    members = membership.members
    nodes = {member.node_id for member in members}
    # A node has one replica, so first remove a member whose node responds under another id.
    for member in members:
        view = copies.get(member.node_id)
        if member.node_id != own_node and view is not None and view.copy_id not in ("", member.copy_id):
            return _if_majority_ready(tuple(m for m in members if m != member), own_node, copies)
    for node in assignment:
        view = copies.get(node)
        if node not in nodes and view is not None and view.copy_id and view.is_alive and view.has_caught_up:
            return _if_majority_ready((*members, Member(node, view.copy_id)), own_node, copies)
    if assignment and all(node in nodes for node in assignment):
        surplus = [m for m in members if m.node_id not in assignment and m.node_id != own_node]
        if surplus:
            # Remove a member that isn't ready first, which leaves more ready members for the quorum.
            leaving = min(surplus, key=lambda member: _is_ready(member, own_node, copies))
            return _if_majority_ready(tuple(m for m in members if m != leaving), own_node, copies)
    return None


def _is_ready(member: Member, own_node: str, copies: Mapping[str, ReplicaView]) -> bool:
    view = copies.get(member.node_id)
    return member.node_id == own_node or (
        view is not None and view.copy_id == member.copy_id and view.is_alive and view.has_caught_up
    )


def _if_majority_ready(
    members: tuple[Member, ...], own_node: str, copies: Mapping[str, ReplicaView]
) -> tuple[Member, ...] | None:
    ready = sum(_is_ready(member, own_node, copies) for member in members)
    return members if ready > len(members) // 2 else None
