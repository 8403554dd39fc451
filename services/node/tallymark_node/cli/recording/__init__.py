"""The commands that record usage: single events, files, and the events that an outbox keeps."""
