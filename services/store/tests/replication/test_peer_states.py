"""Other stores' clocks and room, as a store hears of them, and which store may stamp records by them."""

from __future__ import annotations

import random

import pytest

from tallymark_store.replication.peer_states import (
    HEARD_NS,
    PeerStates,
    is_any_clock_skewed,
    skew_from_majority_ns,
    skew_of_new_leader_ns,
)

S = 1_000_000_000
WALL = 1_700_000_000 * S


def none_differs(peers: PeerStates, wall_ns: int, now_ns: int) -> bool:
    """Return whether a leader may stamp a record by the known clocks."""
    return peers.low_ns <= wall_ns - now_ns <= peers.high_ns


def test_a_clock_is_known_for_a_while() -> None:
    """A store keeps the difference to its own clock for some time after a bundle."""
    peers = PeerStates()
    assert peers.difference_ns("b", WALL, 50 * S) is None
    assert none_differs(peers, WALL, 50 * S)
    peers.heard("b", wall_ns=WALL + 3 * S, is_full=False, now_ns=50 * S)
    assert peers.difference_ns("b", WALL, 50 * S) == 3 * S
    assert peers.difference_ns("b", WALL + 2 * S, 52 * S) == 3 * S
    assert peers.differences(["a", "b"], WALL, 50 * S) == {"b": 3 * S}
    assert peers.all_differences(WALL, 50 * S) == {"b": 3 * S}
    assert peers.difference_ns("b", WALL, 51 * S + HEARD_NS) is None


def test_a_step_of_the_own_clock_shows_at_once() -> None:
    """The difference changes before the next bundle."""
    peers = PeerStates()
    peers.heard("b", wall_ns=WALL, is_full=False, now_ns=50 * S)
    assert peers.difference_ns("b", WALL + 90 * S, 50 * S) == -90 * S
    for ahead, is_alike in ((90 * S, False), (-11 * S, False), (9 * S, True), (-9 * S, True)):
        assert peers.all_are_fit(WALL + ahead, 50 * S) == is_alike
        assert none_differs(peers, WALL + ahead, 50 * S) == is_alike


def test_late_bundles_do_not_count_beside_quick_ones() -> None:
    """A slow bundle makes its sender's clock look late; if all recent bundles do, the clock is late."""
    peers = PeerStates()
    peers.heard("b", wall_ns=WALL, is_full=False, now_ns=50 * S)
    peers.heard("b", wall_ns=WALL - 30 * S, is_full=False, now_ns=50 * S)
    assert peers.difference_ns("b", WALL, 50 * S) == 0
    peers.heard("b", wall_ns=WALL - 28 * S, is_full=False, now_ns=52 * S)
    assert peers.difference_ns("b", WALL + 2 * S, 52 * S) == -30 * S


def test_a_bundle_without_a_time_changes_no_clock() -> None:
    """The store still knows that the sender has room."""
    peers = PeerStates()
    peers.heard("b", wall_ns=0, is_full=False, now_ns=50 * S)
    assert peers.difference_ns("b", WALL, 50 * S) is None
    assert peers.has_space("b", 50 * S)


def test_room_is_known_for_a_while() -> None:
    """A peer that was not heard of lately counts neither as full nor as having room."""
    peers = PeerStates()
    assert not peers.has_space("b", 0)
    assert not peers.is_full("b", 0)
    peers.heard("b", wall_ns=WALL, is_full=True, now_ns=50 * S)
    assert peers.is_full("b", 50 * S)
    assert not peers.has_space("b", 50 * S)
    assert not peers.all_are_fit(WALL, 50 * S)
    assert not peers.is_full("b", 51 * S + HEARD_NS)
    assert peers.all_are_fit(WALL, 51 * S + HEARD_NS)
    peers.heard("b", wall_ns=WALL, is_full=False, now_ns=60 * S)
    assert peers.has_space("b", 60 * S)


@pytest.mark.ci
def test_the_number_of_peers_is_bounded() -> None:
    """Peers send their own names: peers that were not heard of lately make room, and without room no new peer
    is taken.
    """
    peers = PeerStates()
    for i in range(3_000):
        peers.heard(f"old{i}", wall_ns=WALL, is_full=False, now_ns=50 * S)
    assert len(peers.all_differences(WALL, 50 * S)) == 1_024
    peers.heard("new", wall_ns=WALL, is_full=False, now_ns=60 * S)
    assert peers.all_differences(WALL, 60 * S) == {"new": WALL - WALL}


@pytest.mark.parametrize(
    ("differences", "members", "by"),
    [
        ([], 3, 0),
        ([11 * S, 12 * S], 3, 11 * S),
        ([-11 * S, -12 * S], 3, -11 * S),
        ([11 * S, -12 * S], 3, 0),
        ([11 * S, 9 * S], 3, 0),
        ([10 * S, 10 * S], 3, 0),
        ([11 * S], 3, 0),
        ([-11 * S], 2, 0),
        ([90 * S, 90 * S], 4, 0),
        ([90 * S, 90 * S, 91 * S], 4, 90 * S),
        ([90 * S, 90 * S], 5, 0),
        ([-90 * S, -80 * S, -70 * S, 0], 5, -70 * S),
    ],
)
def test_a_majority_of_all_members_outvotes_a_leader(differences: list[int], members: int, by: int) -> None:
    """The members' clocks are on one side of the leader's, by more than 10 s; members that were not heard of
    don't count.
    """
    assert skew_from_majority_ns(differences, members) == by


@pytest.mark.parametrize(
    ("differences", "by"),
    [
        ([], 0),
        ([9 * S], 0),
        ([11 * S], 0),
        ([-11 * S], -11 * S),
        ([11 * S, 0], 0),
        ([-11 * S, 0], 0),
        ([11 * S, 12 * S], 11 * S),
        ([11 * S, 12 * S, 0], 0),
        ([-11 * S, -12 * S, 0], -11 * S),
        ([11 * S, -12 * S], 0),
    ],
)
def test_a_store_begins_by_the_known_clocks(differences: list[int], by: int) -> None:
    """If the clocks are split in halves, a store of the slower half may begin."""
    assert skew_of_new_leader_ns(differences) == by


def test_one_store_can_always_lead() -> None:
    """Whatever the clocks are, one of the stores that hear each other may begin, and isn't outvoted
    afterwards.
    """
    rng = random.Random(3)
    for _ in range(2_000):
        members = rng.randint(2, 7)
        heard = rng.randint(members // 2 + 1, members)
        clocks = [rng.choice((0, 0, 5, 20, 40, -30, 9_000)) * S for _ in range(heard)]
        fit = []
        for i, own in enumerate(clocks):
            differences = [clock - own for j, clock in enumerate(clocks) if j != i]
            if not is_any_clock_skewed(differences):
                assert skew_of_new_leader_ns(differences) == 0
            if not skew_of_new_leader_ns(differences) and not skew_from_majority_ns(differences, members):
                fit.append(own)
        assert fit, clocks
