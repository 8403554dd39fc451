"""The command with a URL as its server: each of its ways to a server leads there."""

import pytest

pytestmark = pytest.mark.ci


@pytest.fixture(scope="module")
def server(node):
    return f"http://{node.api_address}"


def test_calls_of_the_sdk_of_the_cluster_and_of_the_http_api(tally, tmp_path):
    (tmp_path / "tallymark.toml").write_text("[metrics.calls]\n")
    tally("apply", tmp_path / "tallymark.toml", "--yes")
    assert "calls" in tally("metrics", "list").stdout
    assert "node-1" in tally("cluster", "status").stdout
    assert "served and not paid for" in tally("check", "revenue").stdout
    assert "stripe_key" in tally("check", "stripe", status=1).output


def test_https_at_a_plain_port_fails_at_once(tally, node):
    result = tally("metrics", "list", "--timeout", 3_600, address=f"https://{node.api_address}", status=3)
    assert "this port has no TLS" in result.output


def test_the_cluster_secret_is_not_sent_and_a_backup_says_where_it_runs(tally, tmp_path, monkeypatch):
    (tmp_path / "secret").write_text("tm_ which the server would refuse")
    monkeypatch.setenv("TALLYMARK_CLUSTER_SECRET_FILE", str(tmp_path / "secret"))
    tally("cluster", "status")
    assert "a URL doesn't reach" in tally("cluster", "backup", tmp_path / "backup", status=2).output
