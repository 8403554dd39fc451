"""The commands that record usage: single events with `send`, and files with `ingest`."""
