"""Files that are loaded again with a column more or less, or with new rows: each event counts once, wherever
the file is cut into parts.
"""

import random
from types import SimpleNamespace

import pytest

from tallymark_files.ingestion.earlier_properties import EarlierProperties
from tallymark_protocol.model import AggType, DimensionFilter, MetricSchema

from .test_files_events import plan_of

CALLS = MetricSchema(code="calls", agg_type=AggType.COUNT, filters=[DimensionFilter(key="region")])


class FakeClient:
    """A client that knows the ids of events, and the region of each."""

    def __init__(self):
        self.stored = {}

    async def check_columns(self, metric, *, ids, **columns):
        found = [SimpleNamespace(index=n) for n, one in enumerate(ids) if bytes(one) in self.stored]
        return SimpleNamespace(duplicates=found, conflicts=[])

    async def breakdown(self, account, metric, period, *, group_by):
        return [SimpleNamespace(group={"region": region}) for region in {*self.stored.values()}]


async def load(client, rows, *, has_region=True, size=7, can_search=True):
    """Load a file in parts of `size` events. Return what was found of earlier files."""
    names = ["customer", "day", "region"][: 3 if has_region else 2]
    text = "".join(f"{','.join(row[: len(names)])}\n" for row in [names, *rows])

    def parts(metric="calls"):
        table, plan, reader = plan_of(text, [CALLS], metric="calls", value="")
        reader.has_other_ids = True
        for part in table.rows(plan.mapping.columns()):
            for events in reader.read(part).events:
                for start in range(0, len(events.indexes), size):
                    yield events.chosen(slice(start, start + size))
        reader.close()

    earlier = EarlierProperties(
        client,
        {"calls": CALLS},
        names[2:],
        has_source=False,
        read_again=parts if can_search else None,
    )
    for events in parts():
        found = await earlier.find(events)
        for index, event_id in enumerate(events.ids):
            if not found[index]:
                entry = 0 if events.properties is None else events.properties.numbers[index]
                region = dict(events.properties.sets[entry - 1])["region"] if entry else None
                client.stored.setdefault(bytes(event_id), region)
    earlier.close()
    return earlier


def usage(chance, days, count):
    """Return rows of which many are equal, and some have no region."""
    return [
        (chance.choice("ab"), f"2026-12-{chance.choice(days):02}", chance.choice(("", "eu", "us")))
        for _ in range(count)
    ]


@pytest.mark.parametrize("can_search", [True, False])
@pytest.mark.parametrize("seed", range(1, 25))
async def test_new_rows_count_beside_rows_without_a_region(seed, can_search):
    """They equal stored rows but for the region."""
    chance, client = random.Random(seed), FakeClient()
    rows = usage(chance, (1, 2), 40)
    await load(client, rows, can_search=can_search)
    assert len(client.stored) == 40
    for _ in range(3):
        rows += usage(chance, (1, 2, 3), chance.randrange(20))
        chance.shuffle(rows)
        await load(client, rows, size=chance.randrange(3, 30), can_search=can_search)
        assert len(client.stored) == len(rows)


@pytest.mark.parametrize("gains", [True, False])
@pytest.mark.parametrize("seed", range(1, 25))
async def test_a_changed_column_makes_no_further_usage(seed, gains):
    """The second file has the region that the first one lacked, or lacks it."""
    chance, client = random.Random(seed), FakeClient()
    first, later = usage(chance, (1, 2), 40), usage(chance, (3, 4), 20)
    await load(client, first, has_region=not gains)
    earlier = await load(client, [*first, *later], has_region=gains, size=chance.randrange(3, 30))
    assert len(client.stored) == 60
    assert earlier.known
    assert not earlier.unsure


async def test_a_pipe_leaves_open_which_events_are_stored():
    """Later rows may lack the region, and be the stored ones."""
    client, rows = FakeClient(), [("a", "2026-12-01", "eu"), ("a", "2026-12-02", "eu")]
    await load(client, rows, has_region=False)
    earlier = await load(client, rows, can_search=False)
    assert (earlier.known, [one.events for one in earlier.unsure], len(client.stored)) == ([], [2], 4)
