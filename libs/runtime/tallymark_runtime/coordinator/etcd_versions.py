"""Detects etcd versions with known bugs that affect a cluster. Pure.

In versions older than those in `_SOUND`, a member that resumes after a pause can serve stale reads and renew
revoked leases. Before 3.4.31 and 3.5.13, etcd can also revoke live leases (etcd-io/etcd#15247), so a store
loses its leaderships early. Stored usage remains correct in both cases, because a partition's replicas fence
leaders by epoch.
"""

from __future__ import annotations

import re
from collections.abc import Iterable
from typing import Final

_SOUND: Final = {
    (3, 4): 42,
    (3, 5): 28,
    (3, 6): 9,
}  # the first patch release of each line without these defects


def is_affected(version: str) -> bool:
    """Return whether a version has the defects. An unreadable version counts as sound."""
    found = re.match(r"v?(\d+)\.(\d+)\.(\d+)", version)
    if found is None:
        return False
    line, patch = (int(found[1]), int(found[2])), int(found[3])
    return line < min(_SOUND) or patch < _SOUND.get(line, 0)


def warning_of(versions: Iterable[str]) -> str:
    """Return a warning about the members' versions; "" if all are sound."""
    affected = sorted({version for version in versions if is_affected(version)})
    if not affected:
        return ""
    sound = ", ".join(f"{major}.{minor}.{patch}" for (major, minor), patch in _SOUND.items())
    return (
        f"a member of etcd has version {' or '.join(affected)}: after its process or machine was halted for "
        "a while, it can "
        f"answer with outdated keys, and renew leases that were revoked; update it to {sound} or newer"
    )
