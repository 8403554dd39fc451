"""The names of an outbox's files.

Pure. The JavaScript and Go clients make the same labels, and the same names of kept files.

    WRITER-NUMBER.LABEL.python-outbox3             a segment
    WRITER-NUMBER.LABEL.python-shares2             the shares that a client has asked for
    refused-TIME-RANDOM.CAUSE.LANGUAGE.LABEL.jsonl kept entries

A **label** says whom a file is for: `cluster-ID`, or before a client's first contact `at-ADDRESS`. A segment
named `WRITER-NUMBER.python-outbox` has no label, and is for any cluster. Clients that write such segments
can't read errands, and those that write `.python-outbox2` would drop the settlements of model calls. The
shares' file changes its name with the segments: whoever doesn't see a share's takes mustn't release it.
"""

from __future__ import annotations

import re
from typing import Final

SEGMENT: Final = ".python-outbox3"
SEGMENTS: Final = (SEGMENT, ".python-outbox2", ".python-outbox")
SHARES: Final = ".python-shares2"
ALL_SHARES: Final = (SHARES, ".python-shares")
DAMAGED: Final = ".damaged"  # follows the whole name of a file that is set aside
KEPT: Final = re.compile(
    r"(?P<stem>refused-[\w-]+)\.(?P<cause>\w+)\.(?P<language>python|node|go)\.(?P<label>[\w-]+)\.jsonl"
)
_LABEL: Final = re.compile(r"\.((?:cluster|at)-[\w-]*)(\.[\w-]+)$")
_LABEL_CHARACTERS_MAX: Final = 120


def cluster_label(cluster: str) -> str:
    """Return the label of a cluster's id."""
    return _label(f"cluster-{cluster}")


def address_label(address: str) -> str:
    """Return the label of a gateway's address."""
    return _label("at-" + re.sub(r"^localhost:", "127.0.0.1:", address.lower().rstrip("/")))


def _label(text: str) -> str:
    return re.sub(r"[^a-z0-9-]", "_", text)[:_LABEL_CHARACTERS_MAX]


def label_in(name: str) -> str | None:
    """Return the label of a file of any client; None if it has none."""
    found = _LABEL.search(name)
    return found[1] if found else None


def relabelled(name: str, label: str) -> str:
    """Return a file's name with another label."""
    return _LABEL.sub(rf".{label}\2", name)


def writer_of(name: str) -> str:
    """Return the client that has written a segment, or a file of shares."""
    return name.partition("-")[0]


def checksum_name(name: str) -> str:
    """Return the part of a name from which a file's checksums start. The label may change."""
    return name if label_in(name) is None else name.partition(".")[0]
