"""Voids, amendments and levels: changes that a partition's leader makes in one record, from its own state.

    calls            handles the calls, one at a time for each account and metric
    stored_events    finds the event that a call names
    voids            voids or amends an event
    levels           sets the level of a metric over time
    shifted_levels   restores levels after a backdated change

Released SDKs make the same changes by sending events. Both paths use the same event ids. If two changes read
the same state, one is stored and the other has to read again.
"""
