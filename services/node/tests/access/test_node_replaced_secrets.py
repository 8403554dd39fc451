"""Secrets are replaced while the cluster runs, and nobody is locked out."""

import asyncio
from pathlib import Path

import pytest

from tallymark import AsyncClient, InvalidRequestError, MetricSchema, NotAllowedError, UnavailableError
from tallymark_framing.identity import identity_of
from tallymark_node import dev, protection
from tallymark_node.config import Settings
from tallymark_node.protection import protected
from tallymark_protocol.periods.boundaries import current_month
from tallymark_runtime.auth.access import KeyCatalog
from tallymark_runtime.coordinator import MemoryCoordinator
from tallymark_runtime.system.clock import ManualClock

OLD, NEW = "the old secret of this cluster", "the new secret of this cluster"


def write(path: Path, *secrets: str) -> None:
    """Write a file as a person does; it is another file then, whatever the clock says."""
    fresh = path.with_suffix(".new")
    fresh.write_text("\n\n".join(secrets) + "\n")
    fresh.replace(path)


@pytest.fixture
def renew(monkeypatch):
    """Return a function that has the servers of a test read their files again, which they do every half a
    minute.
    """
    made = []

    class Noted(protection.Protection):
        def __init__(self, *arguments, **more):
            super().__init__(*arguments, **more)
            made.append(self)

    monkeypatch.setattr(protection, "Protection", Noted)
    return lambda: [one.renew() for one in made]


async def test_nodes_know_each_other_while_their_secret_is_replaced(tmp_path):
    """Two nodes read their files at different times, at each of the three steps."""
    clock = ManualClock()
    catalog = KeyCatalog(MemoryCoordinator(clock), clock)
    files = [tmp_path / "one", tmp_path / "two"]
    for file in files:
        write(file, OLD)
    async with (
        protected(Settings(cluster_secret_file=str(files[0]))) as one,
        protected(Settings(cluster_secret_file=str(files[1]))) as two,
    ):
        nodes = [(node, node.guards(catalog, clock)[1].access) for node in (one, two)]

        def know_each_other():
            return all(
                access.identify(node.identity.shown).is_node for node, _ in nodes for _, access in nodes
            )

        for secrets in ((OLD, NEW), (NEW, OLD), (NEW,)):
            for file, (node, _) in zip(files, nodes, strict=True):
                write(file, *secrets)
                node.renew()
                assert know_each_other(), secrets
        assert identity_of(asyncio.get_running_loop()).shown == NEW
        assert not nodes[0][1].identify(OLD).is_node
        write(files[0], "short")
        one.renew()
        assert know_each_other()


async def test_a_secret_may_have_several_lines(tmp_path):
    """As `openssl rand -base64 64` prints it."""
    write(tmp_path / "secret", OLD + "\n" + NEW)
    async with protected(Settings(cluster_secret_file=str(tmp_path / "secret"))) as node:
        assert node.identity.shown == f"{OLD}\n{NEW}"


@pytest.mark.ci
async def test_an_administrators_key_is_replaced(tmp_path, renew):
    """The old one ends with its line, and the last key that may create others is only then kept."""
    write(tmp_path / "admin", OLD)
    settings = Settings(port=0, data_dir=str(tmp_path / "data"), admin_key_file=str(tmp_path / "admin"))
    async with dev.running(settings) as node:
        async with AsyncClient(node.address, key=OLD) as client:
            created = [(await client.keys.create(name, "admin")).secret for name in ("first", "second")]
            await client.keys.require()
            await client.keys.revoke("first")
            write(tmp_path / "admin", NEW)
            renew()
            with pytest.raises(NotAllowedError):
                await client.keys.list()
        async with AsyncClient(node.address, key=NEW) as client:
            assert len(await client.keys.list()) == 1
            write(tmp_path / "admin")
            renew()
        async with AsyncClient(node.address, key=created[1]) as client:
            with pytest.raises(InvalidRequestError, match="the last key"):
                await client.keys.revoke("second")
            await client.keys.create("bound", "admin", accounts="acme")
            with pytest.raises(InvalidRequestError, match="the last key"):
                await client.keys.revoke("second")
            third = (await client.keys.create("third", "admin")).secret
            async with AsyncClient(node.address, key=third) as other:
                ends = await asyncio.gather(
                    client.keys.revoke("third"), other.keys.revoke("second"), return_exceptions=True
                )
                refused = [end for end in ends if isinstance(end, InvalidRequestError | UnavailableError)]
                assert len(refused) == 1, "one of the two is left"


async def test_another_secret_signs_customer_tokens(tmp_path):
    """Earlier tokens hold, unless they are to end."""
    write(tmp_path / "admin", OLD)
    settings = Settings(port=0, data_dir=str(tmp_path / "data"), admin_key_file=str(tmp_path / "admin"))
    async with dev.running(settings) as node, AsyncClient(node.address, key=OLD) as client:
        await client.metrics.create(MetricSchema(code="calls"))
        await client.keys.require()
        tokens = []
        for ends_earlier in (False, True):
            tokens.append(await client.keys.token("acme"))
            await client.keys.renew_tokens(ends_earlier=ends_earlier)
            tokens.append(await client.keys.token("acme"))
            held = []
            for token in tokens:
                async with AsyncClient(node.address, key=token) as customer:
                    try:
                        await customer.query("acme", "calls", current_month())
                    except NotAllowedError:
                        held.append(False)
                    else:
                        held.append(True)
            assert held == ([False] * 3 + [True] if ends_earlier else [True, True])
