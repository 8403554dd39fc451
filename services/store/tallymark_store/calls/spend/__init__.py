"""Splits a feature's usage by time, account, metric and dimension (ADR 69).

ranges               the ranges of time that count for each account, with the ledger's totals
groups               numbers the groups of a split
sums                 adds up costs by range, bucket and group
events               reads the costs of raw events
splits               splits the ranges' totals at one offset of the log
rows                 builds the rows of the response
calls                answers the calls
"""
