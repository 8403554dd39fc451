"""The HTTP API of Lago, for programs that were written for it: events, billable metrics, and the current usage."""
