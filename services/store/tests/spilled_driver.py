"""A store without an event loop that moves cells and alert records to files when a test says so."""

from __future__ import annotations

import asyncio
from typing import Any

from tallymark_store.checkpoints import checkpoint
from tallymark_store.checkpoints.spiller import Spilling
from tallymark_store.wal import DamagedError

from .power_cut import CountingDisk
from .store_driver import Driver, inline, run


class SpilledDriver(Driver):
    """A `Driver` whose cells and alert records leave memory when a test says so."""

    calls: list[int] | None = None  # disk calls that are left until the power goes

    def checkpoints(self, number: int) -> Any:
        disk = super().checkpoints(number)
        return disk if self.calls is None else CountingDisk(disk, self.calls)

    def spilling(self, budget_bytes: int = 0, reserve_bytes: int = 0, **more: Any) -> Spilling:
        """Return the object that moves cells and alert records of the present partitions to files."""
        disk: Any = self.disk.at("checkpoints")

        def damaged(_: Any, error: DamagedError) -> None:
            raise error

        return Spilling(
            self.partitions,
            disk if self.calls is None else CountingDisk(disk, self.calls),
            self.pins,
            budget_bytes=budget_bytes,
            alert_budget_bytes=budget_bytes,
            token=self.rng.getrandbits(64),
            offload=inline,
            on_damage=damaged,
            reserve_bytes=reserve_bytes,
            **more,
        )

    def spill_cells(self, budget_bytes: int = 0) -> Spilling:
        """Take cells and alert records out of memory, and merge files, once."""
        spilling = self.spilling(budget_bytes)

        async def enforce_budget() -> None:
            await spilling.enforce_budget()
            await spilling.enforce_alert_budget()
            await spilling.merger.merge(list(self.partitions.values()))

        asyncio.run(enforce_budget())
        return spilling

    def tidy(self) -> None:
        """Remove the files that are not needed any more, as after a checkpoint."""
        for partition in self.partitions.values():
            run(self.manifests.remove_unlisted(partition))

    def files(self) -> set[str]:
        """Return the names of the files of cells and alert records on the disk."""
        return {name for name in Driver.checkpoints(self, 0).list() if name.startswith(checkpoint.SPILLED)}

    def listed(self) -> set[str]:
        """Return the names of these files that the newest checkpoint lists."""
        return {
            name for name in checkpoint.files_of(self.manifests[0]) if name.startswith(checkpoint.SPILLED)
        }
