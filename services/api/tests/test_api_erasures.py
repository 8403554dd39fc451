"""Erasing an account over HTTP."""

from __future__ import annotations

import pytest

from tallymark import Client

pytestmark = pytest.mark.ci


def test_an_account_is_erased(api, server) -> None:
    """The request is answered at once, and later ones say what is left."""
    assert api("POST", "/v1/metrics", {"code": "visits"})[0] == 201
    assert api("POST", "/v1/events", {"account": "initech", "metric": "visits"})[0] == 200
    assert api("POST", "/v1/erasures", {"account": "initeck"})[0] == 404
    assert api("POST", "/v1/erasures", {"account": "042"})[0] == 400
    status, begun, _ = api("POST", "/v1/erasures", {"account": "initech"})
    assert (status, begun["finished_at"]) == (202, None)
    assert begun["left"]
    with Client(server) as client:
        assert client.accounts.erasure("initech", wait=60).is_finished
    found = api("GET", f"/v1/erasures/{begun['account_id']}")[1]
    assert (found["left"], bool(found["finished_at"])) == ([], True)
    assert api("POST", "/v1/erasures", {"account": "initech"})[:2] == (200, found)
    assert found in api("GET", "/v1/erasures")[1]["erasures"]
    assert "account_erased" in str(api("POST", "/v1/events", {"account": "initech", "metric": "visits"})[1])
