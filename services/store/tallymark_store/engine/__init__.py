"""The main loop of a store: it sequences appends, syncs, commits and folding for all partitions."""
