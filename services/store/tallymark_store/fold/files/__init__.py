"""The formats of the immutable files that hold spilled cells, alert records and month records."""
