"""Voids, amendments and levels: changes that a leader derives from its own state and writes as one record.

    calls            handles the calls, one at a time for each account and metric
    stored_events    finds the event that a call names
    voids            voids or amends an event
    levels           sets the level of a metric over time
    shifted_levels   restores levels after a backdated change

Older SDKs make the same changes by sending events themselves. Both paths derive the same event ids from the
state that they read. Of two concurrent changes, one is therefore stored, and the other must read again.
"""
