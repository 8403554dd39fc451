"""The core finds the same months of accounts as Python does."""

import numpy as np
from hypothesis import given
from hypothesis import strategies as st

from tallymark_core.library import core
from tallymark_protocol.periods.boundaries import ALL_TIME, DAY_NS, HOUR_NS
from tallymark_protocol.periods.instants import to_ns
from tallymark_protocol.periods.zones import transitions
from tallymark_store.fold.metrics.billing_days import BillingDays

BASE_NS = to_ns("2026-01-01T00:00:00Z")
ZONES = ["UTC", "Pacific/Auckland", "America/Santiago", "Asia/Kolkata", "Pacific/Kiritimati", "Etc/GMT+12"]
instants = st.builds(
    lambda days, hours, more: BASE_NS + days * DAY_NS + hours * HOUR_NS // 2 + more,
    st.integers(0, 400),
    st.integers(0, 47),
    st.sampled_from([0, -1]),
)
clocks = st.sampled_from([0, 1, HOUR_NS // 2, 5 * HOUR_NS // 2, 14 * HOUR_NS + 1_000, DAY_NS - 1])
days = st.sampled_from([1, 6, 17, 29, 31])
settings = st.tuples(st.integers(1, 2), instants, days, clocks, st.sampled_from(ZONES))


@given(st.lists(settings, min_size=1, max_size=5), st.lists(instants, max_size=8))
def test_the_core_has_the_months_of_python(records, times):
    billings, bounds = BillingDays(7), np.zeros(2, np.int64)
    for offset, (account, from_ns, day, clock_ns, zone) in enumerate(records):
        billings.add(offset, account, from_ns, day, billings.zone_for_record(transitions(zone)), 0, clock_ns)
        months = billings.months_of(account)
        for time_ns in [*times, from_ns, from_ns - 1]:
            is_own = core.own_month(billings.native, account, time_ns, bounds)
            assert is_own == (months.billing_at(time_ns) is not None)
            if is_own:
                month = months.month_at(time_ns, lambda _: ALL_TIME)
                assert bounds.tolist() == [month.start_ns, month.end_ns]
