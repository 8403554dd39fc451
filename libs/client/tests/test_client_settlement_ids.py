"""The events of one settlement have different ids, whatever their properties."""

from tallymark import AggType, MetricSchema
from tallymark.limits import reservations


def test_properties_with_the_same_short_digest_get_longer_ids(monkeypatch):
    used = {("tokens", (("member", name),)): 5 for name in ("ann", "bob")}
    aggregations = {"tokens": MetricSchema(code="tokens", agg_type=AggType.SUM).aggregation}

    def ids():
        return {event.id for event in reservations.usage_events(1, used, aggregations, "job")}

    assert [len(one) for one in ids()] == [20, 20]
    mark = reservations._properties_tag
    monkeypatch.setattr(
        reservations, "_properties_tag", lambda items, size=8: "/0" if size == 8 else mark(items, size)
    )
    assert [len(one) for one in ids()] == [36, 36]
