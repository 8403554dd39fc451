"""Programs with clients of their own environments: OpenMeter's for JavaScript, and LiteLLM.

`make clients` installs them.
"""

import json

import pytest

from tallymark import AggType, AsyncClient, EventSource, MetricSchema, PeriodType, current_month

from .conftest import ADMIN
from .javascript import INSTALLED, PROGRAMS, run


@pytest.mark.long
async def test_openmeters_javascript_client_works_unchanged(address):
    """It makes a meter, sends events and reads usage; a repeat counts once."""
    program = INSTALLED / "openmeter_client.mjs"
    program.write_text((PROGRAMS / program.name).read_text())  # Node looks for packages beside the program
    assert json.loads(await run("node", program, address, ADMIN, cwd=INSTALLED)) == {
        "meters": ["tokens"],
        "all": [119.5],
        "acme": [["large", 7, "2026-11-30T00:00:00.000Z"], ["small", 12.5, "2026-11-30T00:00:00.000Z"]],
        "small": [112.5],
    }


@pytest.mark.long
@pytest.mark.parametrize("product", ["openmeter", "lago"])
async def test_litellm_reports_to_an_address_in_its_environment(node, address, product):
    """Its callbacks need variables of the environment, and nothing else."""
    async with AsyncClient(node.address, key=ADMIN) as client:
        await client.metrics.create(
            MetricSchema(
                code="tokens",
                agg_type=AggType.SUM,
                period_type=PeriodType.CALENDAR,
                source=EventSource(type="litellm_tokens", value="$.total_tokens"),
            )
        )
        await run(
            INSTALLED / "python/bin/python",
            PROGRAMS / "litellm_calls.py",
            product,
            cwd=INSTALLED,
            OPENMETER_API_ENDPOINT=address,
            OPENMETER_API_KEY=ADMIN,
            LAGO_API_BASE=address,
            LAGO_API_KEY=ADMIN,
            LAGO_API_EVENT_CODE="litellm_tokens",
            LAGO_API_CHARGE_BY="user_id",
            LITELLM_LOCAL_MODEL_COST_MAP="True",
        )
        totals = [(await client.query(name, "tokens", current_month())).total for name in ("acme", "rival")]
        assert totals[0] == totals[1] > 0
