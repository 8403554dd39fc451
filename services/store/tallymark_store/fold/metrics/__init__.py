"""The definitions that say which cell an event counts in: metrics, periods, billing days and dimensions."""
