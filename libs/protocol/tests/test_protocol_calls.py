"""The declaration of calls: each says who may make it, and the defaults refuse."""

import pytest

from tallymark_protocol.errors import NotAllowedError
from tallymark_protocol.messages import CALLS, Accounts, Call, Callers, ManyRows, Metrics, Rule
from tallymark_protocol.permissions import Permissions, Right


@pytest.mark.parametrize("body", [{}, {"rule": None}, {"rule": Right.READ}])
def test_a_call_without_a_rule_cannot_be_declared(body):
    with pytest.raises(TypeError, match="Forgetful must say who may make it"):
        type(Call)("Forgetful", (Call,), body, frozen=True, tag="forgetful")


def test_a_rule_needs_a_right():
    with pytest.raises(TypeError, match="right"):
        Rule()


@pytest.mark.parametrize(
    ("narrowed", "message"),
    [
        ({"rights": frozenset({Right.INGEST})}, "lacks the right `read`"),
        ({"accounts": {1: "acme"}}, "bound to accounts"),
        ({"metrics": frozenset({"calls"})}, "bound to metrics"),
        ({"is_customer": True}, "customer token"),
    ],
)
def test_a_call_that_names_no_scope_is_only_for_unbound_keys(narrowed, message):
    class Plain(Call, frozen=True, tag="plain"):
        account_id: int
        metric_code: str

        rule = Rule(Right.READ)

    reader = Permissions(frozenset({Right.READ}))
    Plain(1, "calls").check_allowed(reader)
    with pytest.raises(NotAllowedError, match=message):
        Plain(1, "calls").check_allowed(reader._replace(**narrowed))


def test_only_these_calls_go_by_no_right():
    def named(callers):
        return {kind.__name__ for kind in CALLS if kind.rule is callers}

    of_stores = {kind.__name__ for kind in CALLS if kind.__name__.startswith("Store")}
    merged = {"QueryRealtimeEach", "EntitlementEach", "ModelCallReserveEach"}
    others = {"AlertsPreview", "CoordinatorCall", "QueryJoins"}
    others |= {"PaidGrantsFind", "GrantReturnNote", "MovedGrantsRead"}
    of_senders = {"FinalLinesGet", "AdjustmentsRestate"}
    assert named(Callers.NODES) == of_stores | merged | of_senders | others
    assert named(Callers.AUTHENTICATED) == {"ClockWatch", "GetTopology"}


def test_every_call_has_the_fields_that_its_scope_reads():
    read = {
        Accounts.ONE: {"account_id"},
        Accounts.ONE_WITHOUT_LOADS: {"account_id", "metric_code"},
        Metrics.ONE: {"metric_code"},
        Metrics.FEATURE: {"feature"},
    }
    for kind in CALLS:
        if isinstance(kind.rule, Rule):
            needed = {*read.get(kind.rule.accounts, ()), *read.get(kind.rule.metrics, ())}
            assert needed <= set(kind.__struct_fields__), kind


def test_only_these_reads_never_pass_the_guard_for_memory():
    """A new read says when it has many rows, or is added here because its answer is always small."""
    unguarded = {
        kind.__name__
        for kind in CALLS
        if Right.READ in getattr(kind.rule, "rights", ())
        and not issubclass(kind, ManyRows)
        and kind.has_many_rows is Call.has_many_rows
    }
    of_definitions = "MetricList LoadList FeatureList FeatureUnitsGet PlanList SubscriberCount JoinList"
    of_one_account = (
        "Entitlement EntitlementList QueryRealtime CapSet BillingGet BillingZoneGet FeatureMonths "
        "RefusalList KeyToken SubscriptionList EventFind"
    )
    others = "AccountNumbers AlertsFetch BillsReview OperationsCheck"
    assert unguarded == set(f"{of_definitions} {of_one_account} {others}".split())
