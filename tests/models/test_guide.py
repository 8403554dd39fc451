"""guides/ai-product.md and reference/model-calls.md, against the stand-in."""

import asyncio

import pytest

from tallymark import AsyncClient
from tallymark_node import dev
from tallymark_node.config import Settings
from tests.clients.javascript import PACKAGE, ROOT
from tests.scenarios.snippets import run_in_process, run_page

from .test_javascript_clients import link_packages

pytestmark = pytest.mark.long

KEY = "a-made-up-admin-key-for-the-guide-0123456789"
LAST_STEP = "## Recharge automatically"  # which test_node_ai_product.py tries
VISIT = """Acme visits its page.

```python
print("#token=tmc_" in usage_link("acme"))  # True
```

```js
console.log((await usageLink("acme")).includes("#token=tmc_")); // true
```

"""


def with_key(name):
    page = (ROOT / "docs" / name).read_text(encoding="utf-8")
    return page.replace('{ outbox: "outbox" }', '{ outbox: "outbox", key: process.env.TALLYMARK_KEY }')


@pytest.mark.parametrize("language", [pytest.param("python", marks=pytest.mark.ci), "js"])
async def test_the_page_bills_a_call(language, providers, tmp_path, monkeypatch):
    """The stand-in counts 8 tokens of input and 5 of output, which cost $0.75 and $4.50 a million, and 20%
    more.
    """
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("OPENAI_BASE_URL", f"{providers[1]}/v1")
    monkeypatch.setenv("OPENAI_API_KEY", "k")
    monkeypatch.setenv("TALLYMARK_KEY", KEY)
    if language == "js":
        link_packages(tmp_path)
    page, outputs = with_key("guides/ai-product.md").replace(LAST_STEP, VISIT + LAST_STEP), []

    async def command(*arguments):
        outputs.append(await run_in_process(*arguments))

    async with (
        dev.running(Settings(port=0, admin_key=KEY, data_dir=str(tmp_path / "data"))) as node,
        asyncio.timeout(120),
    ):
        await run_page(page, language, node, tmp_path, PACKAGE, command)
        async with AsyncClient(node.address) as client:
            assert (await client.entitlement("acme", "ai")).used == 8 * 900 + 5 * 5_400
            if language == "js":
                reference = with_key("reference/model-calls.md")
                await run_page(reference, language, node, tmp_path, PACKAGE)
                assert (await client.entitlement("acme", "ai")).used == 2 * (8 * 900 + 5 * 5_400)
    entitlement, spend, bill = (" ".join(one.split()) for one in outputs[-3:])
    assert "<$0.01" in entitlement
    assert "ann <$0.01" in spend
    assert "model=gpt-5.4-mini <$0.01" in bill
