"""Backdates lower rates at a partition's leader (ADR 71).

`run` checks a step, reads the raw events and writes the record. `usage_differences` and `cap_differences` sum
by how much these events get cheaper.
"""
