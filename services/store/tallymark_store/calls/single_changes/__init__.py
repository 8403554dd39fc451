"""Changes that a partition's leader makes in one record, from what it knows itself.

    calls           answers the calls, one at a time for each account and metric
    stored_events   finds the event that a call names
    voids           voids and amends an event
    levels          sets the amount of a metric over time

Released SDKs make the same changes by sending events. Both ways use the same event ids, so of two changes that have read the same
state one is stored, and the other one reads again.
"""
