"""What all benchmarks use: the servers under test, callers in closed loops, and the table's rows."""
