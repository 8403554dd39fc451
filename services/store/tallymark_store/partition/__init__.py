"""One replica of a partition: it judges each event once, at the end of the log, and passes committed events to the fold."""
