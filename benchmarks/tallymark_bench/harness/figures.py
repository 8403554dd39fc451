"""The rows of the performance table, and the workload sizes."""

from __future__ import annotations

import contextlib
from typing import Final

import msgspec

from tallymark_bench.harness import measured_cluster, measured_server

BATCH: Final = 1_000  # events in a usual call


class Options(msgspec.Struct, frozen=True, kw_only=True):
    """The sizes of the measurements. The defaults are the table's; smaller ones are for trying things out."""

    seconds: float = 30.0
    ids: int = 20_000_000  # remembered before ingest with ids is measured
    events: int = 100_000_000  # in the log before raw reads are measured
    account_events: int = 10_000_000  # of the account whose month is queried
    replay_events: int = 10_000_000  # behind the checkpoint at a restart
    accounts: int = 1_000_000
    cluster: bool = False  # measure a cluster with three copies of everything instead of `tallymark dev`

    def fresh(
        self,
    ) -> contextlib.AbstractContextManager[measured_server.Target | measured_cluster.ClusterTarget]:
        """Start the server or cluster to measure, with an empty disk."""
        return measured_cluster.fresh() if self.cluster else measured_server.fresh()


class Figure(msgspec.Struct, kw_only=True):
    """One row of the table."""

    name: str
    figure: str
    wanted: str = ""
    batch: str = ""
    in_flight: str = ""
    p50: str = ""
    p99: str = ""
    memory: str = ""
    note: str = ""


def rate(value: float, unit: str) -> str:
    """Return a rate as text."""
    if value >= 1e6:
        return f"{value / 1e6:.2f} M {unit}/s"
    return f"{value / 1e3:.1f} K {unit}/s"
