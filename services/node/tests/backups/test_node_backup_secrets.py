"""Whoever reads a backup can't use the secrets in it; and a cluster that is restored from it has them."""

from __future__ import annotations

import json
from pathlib import Path

import pytest
from click.testing import CliRunner

from tallymark import AsyncClient, MetricSchema
from tallymark_node import dev
from tallymark_node.config import Settings
from tallymark_node.main import cli
from tallymark_protocol.errors import InvalidRequestError
from tallymark_runtime.coordinator import KeyValue
from tallymark_runtime.recovery import encryption

pytestmark = pytest.mark.ci

STRIPE_KEY = "sk_test_4eC39HqLyjWDarjtT1zdp7dc"
SECRET = "a secret of the cluster's nodes"
PLACES = (
    b"webhooks/a",
    b"senders/b",
    b"access/secrets",
    b"metrics/c",
    b"webhook_total",
    b"sender_customers/1",
)
ITEMS = [KeyValue(key, b"\x81" + key, 1, 1, 1) for key in PLACES]


def test_only_records_with_secrets_are_encrypted() -> None:
    """Equal ones each time the same, so that a further backup copies nothing anew."""
    sealed = encryption.seal(ITEMS, SECRET, "c")
    assert [one.value == other.value for one, other in zip(ITEMS, sealed, strict=True)] == [False] * 3 + [
        True
    ] * 3
    assert sealed == encryption.seal(ITEMS, SECRET, "c")
    assert (encryption.unseal(sealed, ["new", SECRET], "c"), encryption.unseal(ITEMS, [], "c")) == (
        ITEMS,
        ITEMS,
    )
    for secret, cluster_id in (("", "c"), ("another", "c"), (SECRET, "d")):
        with pytest.raises(InvalidRequestError, match="TALLYMARK_CLUSTER_SECRET_FILE"):
            encryption.unseal(sealed, [secret], cluster_id)
    assert [item.key for item in encryption.without(sealed)] == [b"metrics/c", b"sender_customers/1"]


@pytest.mark.parametrize("has_secret", [True, False])
async def test_the_commands_encrypt_secrets_with_the_clusters_own(tmp_path: Path, has_secret: bool) -> None:
    """Without one the command says what the backup holds.

    A lost secret costs webhooks and senders, and no usage.
    """
    import asyncio

    (tmp_path / "secret").write_text(SECRET)
    shown = {"TALLYMARK_CLUSTER_SECRET_FILE": str(tmp_path / "secret")} if has_secret else {}
    target, runner = tmp_path / "target", CliRunner()

    def run(*arguments: object, **environment: str) -> tuple[int, str]:
        result = runner.invoke(cli, list(map(str, arguments)), env=environment)
        return result.exit_code, result.output

    settings = Settings(
        port=0,
        data_dir=str(tmp_path / "first"),
        partition_count=2,
        webhook_allow_private=True,
        cluster_secret_file=shown.get("TALLYMARK_CLUSTER_SECRET_FILE", ""),
    )
    async with dev.running(settings) as node, AsyncClient([node.address]) as client:
        await client.metrics.create(MetricSchema(code="calls"))
        await client.senders.create("calls", url="http://127.0.0.1:9/", kind="stripe", secret=STRIPE_KEY)
        await client.webhooks.create("http://127.0.0.1:9/")
        code, said = await asyncio.to_thread(run, "backup", target, "--server", node.address, **shown)
    assert code == 0, said
    assert ("2 secrets of webhooks, senders or customer tokens in plain text" in said) is not has_secret
    stored = b"".join(path.read_bytes() for path in target.rglob("*") if path.is_file())
    assert (STRIPE_KEY.encode() in stored) is not has_secret

    code, said = await asyncio.to_thread(run, "restore", target, "--data-dir", tmp_path / "second")
    assert (code != 0, "--without-secrets" in said) == (has_secret, has_secret), said
    code, said = await asyncio.to_thread(
        run, "restore", target, "--data-dir", tmp_path / "third", "--without-secrets"
    )
    assert code == 0, said
    code, said = await asyncio.to_thread(
        run, "restore", target, "--data-dir", tmp_path / "fourth", "--json", **shown
    )
    assert (code, json.loads(said)["backup"]) == (0, 1)
    for folder, count in (("third", 0), ("fourth", 1)):
        restored = Settings(port=0, data_dir=str(tmp_path / folder), partition_count=2)
        async with dev.running(restored) as node, AsyncClient([node.address]) as client:
            assert (len(await client.senders.list()), len(await client.webhooks.list())) == (count, count)
            assert "calls" in {metric.code for metric in await client.metrics.list()}


def test_a_secret_that_a_release_has_encrypted_can_be_read() -> None:
    stored = b"\xc1sealed" + bytes.fromhex("20da04660da8cd8e1d866fba8a52f859d24e0b03c8d226")
    [item] = encryption.unseal([KeyValue(b"webhooks/1", stored, 1, 1, 1)], ["a secret"], "cluster-1")
    assert item.value == b"whsec_1"
