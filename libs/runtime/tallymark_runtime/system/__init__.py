"""The process and its operating system: clock, randomness, event loop, logs and secret files."""
