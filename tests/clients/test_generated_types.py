"""The generated types of the Go and JavaScript clients."""

import pytest
from tools.clients import go, typescript
from tools.clients.files import generated
from tools.clients.schemas import Schemas

from tallymark_api.pages.openapi import describe
from tallymark_api.route_table import ROUTES


def test_the_generated_types_are_current():
    for path, text in generated().items():
        assert path.read_text(encoding="utf-8") == text, "run `make docs`"


@pytest.mark.ci
def test_a_new_field_reaches_both_clients_without_a_change_of_the_generator():
    openapi = describe(ROUTES, "")
    documents = openapi["components"]["schemas"]
    documents["TierDocument"] = {
        "description": "A tier.",
        "properties": {"up_to": {"type": "integer"}},
        "required": ["up_to"],
    }
    tier = {"$ref": "#/components/schemas/TierDocument"}
    documents["UsageLine"]["properties"] |= {
        "top_tier": {"anyOf": [tier, {"type": "null"}], "description": "Null without `by_region`."},
        "by_region": {"type": "object", "additionalProperties": {"type": "string"}},
    }
    documents["UsageLine"]["required"] += ["top_tier", "by_region"]
    documents["SubscribeRequest"]["properties"]["is_gift"] = {"type": "boolean"}
    in_go, declared, listed = (
        " ".join(" ".join(blocks(Schemas(openapi))).split())
        for blocks in (go.types, typescript.types, typescript.field_lists)
    )
    assert '// Nil without ByRegion. TopTier *Tier `json:"top_tier"` ByRegion map[string]string' in in_go
    assert 'type Tier struct { UpTo int64 `json:"up_to"` }' in in_go
    assert 'IsGift bool `json:"is_gift,omitempty"`' in in_go
    assert "/** Null without `byRegion`. */ topTier: { upTo: number; } | null;" in declared
    assert "byRegion: Record<string, string>;" in declared
    assert "isGift?: boolean | undefined;" in declared
    assert '"byRegion", "by_region"' in listed
    assert '"isGift"]' in listed
