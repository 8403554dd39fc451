"""A fixture for tests whose caller stops waiting for an operation."""

import msgspec
import pytest


@pytest.fixture
def patient_requests(monkeypatch):
    """Let a call's timeout end only its wait for an operation.

    A short timeout would also limit each request, and a pause of the machine could end the call before the
    server has accepted the operation.
    """
    from tallymark.connections.gateways import Gateways
    from tallymark_protocol.errors import UnavailableError
    from tallymark_protocol.messages import OperationsCheck, OperationSubmit

    call = Gateways.call

    async def call_patiently(self, message, kind, deadline, **options):
        if isinstance(message, OperationSubmit):
            message = msgspec.structs.replace(message, wait_ms=20)
        later = max(deadline, self._loop.time() + 30)
        if not isinstance(message, OperationsCheck):
            return await call(self, message, kind, later, **options)
        try:
            return await self.call_once(message, kind, later, role="ingest", attempt=0)
        except UnavailableError as error:  # the retries are the wait for an operation
            return await call(self, message, kind, deadline, earlier=error)

    monkeypatch.setattr(Gateways, "call", call_patiently)
