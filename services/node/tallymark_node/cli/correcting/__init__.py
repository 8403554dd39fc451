"""The commands that correct usage: voids, amendments, loads, and the events that an outbox keeps."""
