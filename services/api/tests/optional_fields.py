"""A value for each optional field of a request's document, for the tests over all routes."""

import msgspec

from tallymark_api.route_table import OTHER_ROUTES, ROUTES

ALL_ROUTES = {f"{route.method} {route.path}": route for route in ROUTES + OTHER_ROUTES}
PAST, FUTURE = "2026-11-01T00:00:00Z", "2126-11-01T00:00:00Z"
# By name. A value that can name other accounts or metrics than `acme` and `gb` does.
VALUES = {
    **dict.fromkeys(["description", "reason", "author", "name", "id", "id_prefix", "event_name"], "a"),
    **dict.fromkeys(["time", "from", "starts_at", "since", "start", "eventFrom", "when", "anchor"], PAST),
    **dict.fromkeys(["to", "expires_at", "ends_at", "trial_ends_at"], FUTURE),
    **dict.fromkeys(["replace", "repeats", "move_credits", "from_start", "ends_with_period"], True),
    **dict.fromkeys(["sets_caps", "by_customer", "temporary", "in_units", "alert_on_pace"], True),
    **{name: {"k": "v"} for name in ("properties", "where", "metadata")},
    **dict.fromkeys(["value", "amount", "max_overage", "decimals", "billing_cycle_day"], 2),
    **dict.fromkeys(["quantity", "trial_days", "valid_days", "from_version"], 2),
    **dict.fromkeys(["unmeasured_tokens", "output_tokens"], 2),
    **dict.fromkeys(["months", "days", "hours", "minutes"], 1),
    **{name: {"plan": {"amount": 1}} for name in ("features", "overrides")},
    **dict.fromkeys(["seconds", "expires_in", "grace_seconds", "retain_raw_days"], 600),
    **dict.fromkeys(["credit_note", "invoice"], "7"),
    "account": "rival",
    "accounts": ["rival"],
    "aggregation": "sum",
    "after": "1",
    "alert_at_percent": [80],
    "alert_below": [1],
    "attempt": "tallymark.block.a",
    "billing_day": 2,
    "carry_debt": True,
    "caps": [{"code": "daily", "amount": 900, "every": "day"}],
    "default": {"amount": 1},
    "dimensions": [{"key": "k", "values": ["v"]}],
    "draws": [{"metric": "secrets", "by": "k", "rates": {"v": 1}, "otherwise": 1}],
    "feature": {"code": "plan", "draws": [{"metric": "secrets"}]},
    "estimated": ["gb"],
    "every": "month",
    "factor": "2",
    "groupBy": {"k": "$.k"},
    "after_trial": "continue",
    "first_month": "new",
    "group": "a",
    "host": "a",
    "instead_of": "pro",
    "is_hurried": True,
    "kind": "add_on",
    "plan": "pro",
    "preview": True,
    "stripe_prices": ["price_1"],
    "label": "Top-up",
    "paid": True,
    "paid_at": PAST,
    "price": "9.90",
    "price_percent": {"plan": 100},
    "priority": 10,
    "currency": "USD",
    "stripe_id": "pi_1",
    "late": "next_invoice",
    "limit": "soft",
    "load": "shared",
    "markup": 20,
    "markup_in_rates": 20,
    "metrics": ["secrets"],
    "on_upgrade": "prorated",
    "only": ["all"],
    "period": "all",
    "place": "0:0",
    "previewed": {"start": PAST, "end": None},
    "report_time": "end",
    "secret": "a secret of enough characters for a test",
    "source": {"metric": "secrets"},
    "term": "year",
    "thresholds": [{"code": "t", "value": 1}],
    "ticket": "1.0.0",
    "tier": "priority",
    "time_unit": "hour",
    "time_zone": "UTC",
    "unique_type": "string",
    "unit": {"name": "credits"},
    "until": {"0": 99},
    "used": {"secrets": 1},
    "valueProperty": "$.v",
    "version": "",
    "versions": [1],
    "with_load": "shared",
}
OWN_VALUES = {"POST /v1/what-if": {"limit": 2}}  # by route, where a name has another meaning


def optional_fields(route: str) -> dict:
    """Return the optional fields of a route's document, with values.

    A field with a new name needs one in `VALUES`.
    """
    kind = ALL_ROUTES[route].body
    if not (isinstance(kind, type) and issubclass(kind, msgspec.Struct)):
        return {}
    names = [field.encode_name for field in msgspec.structs.fields(kind) if not field.required]
    return {name: OWN_VALUES.get(route, {}).get(name, VALUES[name]) for name in names}
