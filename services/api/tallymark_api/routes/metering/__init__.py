"""The routes of metrics, accounts and events: ingest, loads, totals and lists of events."""
