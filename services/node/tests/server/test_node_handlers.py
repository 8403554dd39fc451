"""Every call of the protocol has a handler in a running server."""

from collections import defaultdict

from tallymark_node import dev
from tallymark_node.config import Settings
from tallymark_protocol.messages import CALLS, CoordinatorCall, GetTopology, QueryCall
from tallymark_runtime.server.handlers import Handlers


async def test_every_call_has_a_handler(tmp_path, monkeypatch):
    handled, original = defaultdict(set), Handlers.__init__

    def recording(self, *owners):
        original(self, *owners)
        handled[type(owners[0]).__module__.partition(".")[0]].update(self.calls)

    monkeypatch.setattr(Handlers, "__init__", recording)
    async with dev.running(Settings(port=0, data_dir=str(tmp_path))):
        pass
    # Servers answer these two themselves, also while they are ready for nothing else.
    assert set(CALLS).difference(*handled.values()) == {CoordinatorCall, GetTopology}
    # A gateway's handler only refuses these.
    assert {kind for kind in CALLS if issubclass(kind, QueryCall)} <= handled["tallymark_query"]
