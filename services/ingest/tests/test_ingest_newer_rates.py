"""A feature that release 0.1.0 can't read is refused while a node runs that release."""

import msgspec
import pytest

from tallymark_ingest.definitions.newer_fields import answer_with_known_fields
from tallymark_protocol.errors import UnavailableError
from tallymark_protocol.messages import FeatureCreate
from tallymark_protocol.model import Draw, Feature
from tallymark_runtime.cluster.records import Node, node_key
from tallymark_runtime.coordinator import MemoryCoordinator
from tallymark_runtime.system.clock import ManualClock


@pytest.mark.parametrize(
    "feature",
    [
        Feature("ai", markup=0),
        Feature("ai", [Draw("tokens", by="priced_as", else_by="model", otherwise=1)]),
        Feature("ai", [Draw(f"tokens-{number}") for number in range(17)]),
        Feature("ai", [Draw("tokens", 1, "model", dict.fromkeys(map(str, range(1_001)), 1), 1)]),
    ],
)
async def test_newer_rates_wait_for_the_upgrade(feature):
    coordinator = MemoryCoordinator(ManualClock())
    await coordinator.put(
        node_key("query", "old"), msgspec.msgpack.encode(Node("old", "127.0.0.1:1", "query"))
    )
    with pytest.raises(UnavailableError, match=r"markup.*finish the upgrade"):
        await answer_with_known_fields(FeatureCreate(feature), None, coordinator, pytest.fail)
