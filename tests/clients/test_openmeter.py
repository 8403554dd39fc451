"""OpenMeter's own Python client, unchanged, against the HTTP API."""

import asyncio
import datetime as dt

import pytest
from corehttp.exceptions import HttpResponseError
from openmeter import Client
from openmeter.models import MeterCreate

from .conftest import ADMIN

pytestmark = pytest.mark.ci

DAY = dt.datetime(2026, 11, 30, tzinfo=dt.UTC)


def event(number, subject="acme", *, at=DAY, **data):
    """Return a CloudEvent as an application makes it."""
    return {
        "specversion": "1.0",
        "type": "completion",
        "id": f"{subject}-{number}",
        "source": "chat",
        "subject": subject,
        "time": at.isoformat(),
        "data": data,
    }


def use(address):
    """Do what a program does that was written for OpenMeter."""
    with Client(endpoint=address, token=ADMIN) as client:
        made = client.meters.create(
            MeterCreate(
                slug="tokens",
                event_type="completion",
                aggregation="SUM",
                value_property="$.tokens",
                group_by={"model": "$.model"},
            )
        )
        assert (made.slug, made.event_type, made.group_by["model"]) == ("tokens", "completion", "$.model")
        client.meters.create(MeterCreate(slug="answers", event_type="completion", aggregation="COUNT"))
        client.meters.create(
            MeterCreate(slug="longest", event_type="completion", aggregation="MAX", value_property="$.tokens")
        )
        assert {meter.slug for meter in client.meters.list()} == {"tokens", "answers", "longest"}

        client.events.ingest_event(event(1, tokens=12.5, model="small"))
        later = DAY + dt.timedelta(hours=5, minutes=30)
        batch = [
            event(1, tokens=12.5, model="small"),  # a repeat
            event(2, tokens="7", model="large", at=later),
            event(1, "rival", tokens=100, model="small", at=later),
        ]
        client.events.ingest_events(batch)
        client.events.ingest_events(batch)

        def rows(meter="tokens", **question):
            bounds = {"from_parameter": DAY, "to": DAY + dt.timedelta(days=1)}
            found = client.meters.query_json(meter, **bounds, **question)
            return [(row.value, row.subject, dict(row.group_by)) for row in found.data]

        assert rows() == [(119.5, None, {})]
        assert rows("answers") == [(3, None, {})]
        assert rows("longest") == [(100, None, {})]
        assert rows(subject=["acme"]) == [(19.5, "acme", {})]
        assert rows(subject=["acme"], group_by=["model"]) == [
            (7, "acme", {"model": "large"}),
            (12.5, "acme", {"model": "small"}),
        ]
        assert rows(group_by=["subject"]) == [(100, "rival", {}), (19.5, "acme", {})]
        assert rows(filter_group_by={"model": "small"}) == [(112.5, None, {})]
        hours = client.meters.query_json(
            "tokens", from_parameter=DAY, to=DAY + dt.timedelta(days=1), window_size="HOUR"
        ).data
        assert [(row.value, row.window_start) for row in hours] == [
            (12.5, DAY),
            (107, DAY + dt.timedelta(hours=5)),
        ]
        # 05:30 UTC is eleven o'clock in Kolkata, whose days begin at 18:30 UTC.
        days = client.meters.query_json(
            "tokens",
            from_parameter=DAY - dt.timedelta(days=1),
            to=DAY + dt.timedelta(days=1),
            window_size="DAY",
            window_time_zone="Asia/Kolkata",
        ).data
        assert [(row.value, row.window_start) for row in days] == [
            (119.5, DAY - dt.timedelta(hours=5, minutes=30))
        ]
        # Without bounds a question is about all usage.
        everything = client.meters.query_json("tokens", group_by=["subject"]).data
        assert {row.subject: row.value for row in everything} == {"acme": 19.5, "rival": 100}
        hours = client.meters.query_json("tokens", window_size="HOUR", window_time_zone="Europe/Berlin").data
        assert [(row.value, row.window_start) for row in hours] == [
            (12.5, DAY),
            (107, DAY + dt.timedelta(hours=5)),
        ]
        assert client.meters.query_json("tokens", window_size="DAY", subject=["nobody"]).data == []
        assert client.meters.list_subjects("tokens") == ["acme", "rival"]
        assert client.meters.list_group_by_values("tokens", "model") == ["large", "small"]
        assert [subject.key for subject in client.subjects.list()] == ["acme", "rival"]

        (made,) = client.subjects.upsert([{"key": "new", "displayName": "New Ltd"}])
        assert client.subjects.get("new").id == made.id

        # A meter counts the events from before its creation, too.
        client.meters.create(
            MeterCreate(
                slug="by_model",
                event_type="completion",
                aggregation="COUNT",
                group_by={"model": "$.model"},
            )
        )
        assert rows("by_model", group_by=["model"]) == [
            (1, None, {"model": "large"}),
            (2, None, {"model": "small"}),
        ]
        client.meters.delete("by_model")
        with pytest.raises(HttpResponseError, match="ask for usage `from` that time on"):
            client.meters.create(
                MeterCreate(slug="new", event_type="completion", aggregation="COUNT", event_from=DAY)
            )
        with pytest.raises(HttpResponseError, match="name the accounts as `subject`"):
            rows(filter_customer_id=["01KA"])

        with pytest.raises(HttpResponseError, match="no metric counts events of type 'other'"):
            client.events.ingest_event({**event(9), "type": "other"})
        client.meters.delete("answers")
        assert {meter.slug for meter in client.meters.list()} == {"tokens", "longest"}


async def test_the_python_client_works_unchanged(address):
    """It makes meters, sends events and reads usage; a repeat counts once."""
    await asyncio.to_thread(use, address)


def use_minima_and_averages(address):
    with Client(endpoint=address, headers={"Authorization": f"Bearer {ADMIN}"}) as client:
        for aggregation in ("MIN", "AVG"):
            meter = MeterCreate(
                slug=aggregation.lower(),
                event_type="completion",
                aggregation=aggregation,
                value_property="$.ms",
            )
            assert client.meters.create(meter).aggregation == aggregation
        client.events.ingest_events([event(1, ms=4), event(2, ms=5), event(3, "rival", ms=1.5)])
        for slug, own, of_all in (("min", 4, 1.5), ("avg", 4.5, 3.5)):
            assert [row.value for row in client.meters.query_json(slug, subject=["acme"]).data] == [own]
            assert [row.value for row in client.meters.query_json(slug).data] == [of_all]


async def test_minima_and_averages_are_those_of_a_subject_or_of_all_events(address):
    await asyncio.to_thread(use_minima_and_averages, address)
