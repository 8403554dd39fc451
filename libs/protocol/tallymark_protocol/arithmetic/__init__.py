"""Exact arithmetic: 128-bit sums, quotients, and the aggregations that use them."""
