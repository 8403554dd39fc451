"""One replica of a partition: it judges each event once, and passes committed events to the fold.

`partition` holds the state, and `judge` decides the verdicts. These names recur in the package:

- `columns`: the positions of a payload's columns in its bytes, which validation computes.
- `slots`: for each entry of a payload's metric table, the metric's index in the partition's `SchemaTable`, or
  -1 for an unknown metric.
- `originals`: for each duplicate and conflict of a record, the offset of the stored event with the same id.
- log time: the append time of the log's last record. It never decreases.
"""
