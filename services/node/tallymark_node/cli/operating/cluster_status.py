"""Formats a cluster's status as sentences, tables and JSON."""

from __future__ import annotations

import sys
from typing import TYPE_CHECKING, Any

from tallymark_node import output
from tallymark_node.cli.common import tell
from tallymark_node.cli.progress import ProgressBar

if TYPE_CHECKING:
    from collections.abc import Collection

    from tallymark_protocol.messages import ClusterChange, ClusterInfo, PartitionInfo, StoreInfo


PARTITIONS_NAMED = 5  # how many partitions a message lists


def remaining(info: ClusterInfo) -> tuple[int, int]:
    """Return how many replicas and how many leaderships still have to move."""
    copies = leaders = 0
    for item in info.partitions:
        missing = set(item.wished) - set(item.members)
        extra = set(item.members) - set(item.wished)
        copies += max(len(missing), len(extra))
        leaders += not item.leader or item.leader != item.wished[0]
    return copies, leaders


def blockers(info: ClusterInfo) -> list[str]:
    """Return the stores that are down and block every remaining move; none if some move is possible."""
    down = {store.node_id for store in info.stores if not store.is_up}
    found: set[str] = set()
    for item in info.partitions:
        if item.is_settled:
            continue
        wished, members = set(item.wished), set(item.members)
        if not item.leader:
            needed = members or wished
        elif item.is_placed:
            needed = {item.wished[0]}
        elif wished <= members:  # replicas are only removed, which needs a majority of the others
            needed = wished if 2 * len(wished & down) >= len(wished) else set()
        else:
            needed = wished - members
        if not needed & down:
            return []
        found |= needed & down
    return sorted(found)


class Progress:
    """The remaining moves, on standard error: a bar in a terminal, else a line at each change."""

    def __init__(self) -> None:
        self._total = 0
        self._told: tuple[int, int] | None = None
        self._bar: ProgressBar | None = None

    def __enter__(self) -> Progress:
        if sys.stderr.isatty():
            self._bar = ProgressBar(("spinner", "bar", "text", "elapsed"))
        return self

    def __exit__(self, *_: object) -> None:
        if self._bar is not None:
            self._bar.stop()

    def update(self, left: tuple[int, int]) -> None:
        """Show the remaining moves."""
        self._total = max(self._total, sum(left))
        text = f"{left[0]:,} replicas and {left[1]:,} leaders to move"
        if self._bar is not None:
            self._bar.update(text, self._total - sum(left), self._total or 1)
        elif left != self._told:
            tell(text)
        self._told = left


# --- output -------------------------------------------------------------------------------------------------


def is_settled(info: ClusterInfo) -> bool:
    """Return whether the cluster has carried out every change."""
    return all(item.is_settled for item in info.partitions)


def named_partitions(items: list[PartitionInfo]) -> str:
    """Return partitions in words, the first few by number."""
    numbers = ", ".join(str(item.partition) for item in items[:PARTITIONS_NAMED])
    more = f" and {len(items) - PARTITIONS_NAMED} more" if len(items) > PARTITIONS_NAMED else ""
    return f"partition{'s' if len(items) > 1 else ''} {numbers}{more}"


def plan_text(change: ClusterChange) -> str:
    """Return the plan of a change in words."""
    if not change.moves and not change.leaders:
        return "nothing needs to move"
    sources = {source for _, source, _ in change.moves if source}
    targets = {target for _, _, target in change.moves if target}
    text = f"{len(change.moves):,} replicas move"
    if sources:
        text += f" from {', '.join(sorted(sources))}"
    if targets:
        text += f" to {', '.join(sorted(targets))}"
    return f"{text}; {len(change.leaders):,} partitions get a new preferred leader"


def store_state(store: StoreInfo) -> str:
    """Return a store's state in a word or two."""
    if not store.is_up:
        state = "down"
    elif store.error:
        state = "silent"
    else:
        state = "full" if store.is_full else "up"
    if store.is_draining:
        state += ", draining" if store.wished or store.held else ", drained"
    return state


def _away(info: ClusterInfo) -> set[str]:
    """Return the stores whose replicas don't count now."""
    return {store.node_id for store in info.stores if not store.is_up or store.error}


def partition_state(item: PartitionInfo, away: Collection[str] = ()) -> str:
    """Return a partition's state in a few words, while the stores `away` are down or silent."""
    words = []
    copies = item.members or item.wished
    down = sorted(name for name in copies if name in away)
    up = len(copies) - len(down)
    if not item.leader:
        words.append("no leader")
    # Without a majority there is no leader, and the gateway's error says why.
    if down and up > len(copies) // 2:
        words.append(f"{up} of {len(copies)} replicas; down: {', '.join(down)}")
    if item.members:
        words += [f"+{name}" for name in item.wished if name not in item.members]
        words += [f"-{name}" for name in item.members if name not in item.wished]
    if item.leader and item.is_placed and not item.is_settled and item.wished[0] not in away:
        words.append(f"leader moves to {item.wished[0]}")
    if item.restored_ns >= 0:
        words.append("restore not ended")
    if item.error:
        words.append(item.error)
    return ", ".join(words) or "ok"


def show_status(info: ClusterInfo) -> None:
    """Print the stores, the partitions and the backup."""
    output.table(
        ("store", "zone", "state", "address", "replicas", "assigned", "leads", "log MB", "error"),
        [
            (
                store.node_id,
                store.zone,
                store_state(store),
                store.address or output.NOTHING,
                output.number(store.held),
                output.number(store.wished),
                output.number(store.led),
                output.number(store.log_bytes // 10**6) if store.is_up else output.NOTHING,
                store.error,
            )
            for store in info.stores
        ],
        title=f"Stores ({info.replication_factor} "
        f"{'replica' if info.replication_factor == 1 else 'replicas'} of each partition)",
        numbers={4, 5, 6, 7},
    )
    output.line()
    away = _away(info)
    output.table(
        ("partition", "leader", "members", "epoch", "log end", "committed", "lag", "state"),
        [
            (
                str(item.partition),
                item.leader or output.NOTHING,
                " ".join(item.members) or output.NOTHING,
                str(item.epoch) if item.epoch else output.NOTHING,
                output.number(item.log_end),
                output.number(item.high_watermark),
                output.number(max(item.lags.values(), default=0)),
                partition_state(item, away),
            )
            for item in info.partitions
        ],
        title="Partitions",
        numbers={0, 3, 4, 5, 6},
    )
    if info.backup is not None:
        output.line()
        output.safe_line(f"backup: {info.backup.summary}")
        if info.backup.warning:
            output.safe_line(f"attention: {info.backup.warning}")
    for warning in info.warnings:
        output.safe_line(f"attention: {warning}")


def info_json(info: ClusterInfo) -> dict[str, Any]:
    """Return a cluster's status for JSON."""
    from tallymark_node.cli import json_output

    copies, leaders = remaining(info)
    away = _away(info)
    return json_output.extended(
        json_output.cluster(info),
        is_settled=is_settled(info),
        copies_to_move=copies,
        leaderships_to_move=leaders,
        stores=[{"state": store_state(store)} for store in info.stores],
        partitions=[{"state": partition_state(item, away)} for item in info.partitions],
    )


def change_json(change: ClusterChange) -> dict[str, Any]:
    """Return a change's moves for JSON."""
    return {
        "moves": [{"partition": p, "from": a or None, "to": b or None} for p, a, b in change.moves],
        "preferred_leaders": [{"partition": p, "from": a, "to": b} for p, a, b in change.leaders],
    }
