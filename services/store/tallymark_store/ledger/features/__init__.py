"""The features of a partition: their versions, the metrics that draw on them, and their rows for the core."""
