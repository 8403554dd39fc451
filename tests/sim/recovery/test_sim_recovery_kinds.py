"""A recovery knows what to do with every kind of record in the coordinator."""

import re

from tallymark_runtime.recovery.kinds import AWAITED, DELAYED, NOT_COPIED, kind_of

from ..profile import ROOT

UNDER_LEASES = {
    b"backup_schedule",
    b"flushes/",
    b"gates/",
    b"joining",
    b"leaders/",
    b"nodes/",
    b"webhook_instances/",
    b"webhook_owners/",
}
NO_KINDS = {b"operation", b"resume", b"tallymark/", b"webhook"}  # parts of keys, and a mark of connections
_CONSTANT = re.compile(rb'^ *_?[A-Z_]+(?:: Final)? = b"([a-z_/]+)"', re.MULTILINE)


def test_each_key_in_the_sources_has_a_kind() -> None:
    sources = (
        path.read_bytes()
        for top in ("libs", "services")
        for path in ROOT.glob(f"{top}/*/tallymark_*/**/*.py")
    )
    kinds = {kind_of(key) for text in sources if b"coordinator" in text for key in _CONSTANT.findall(text)}
    assert kinds - UNDER_LEASES - NO_KINDS == {*AWAITED, *DELAYED, *NOT_COPIED} - {b"recovery/"}
