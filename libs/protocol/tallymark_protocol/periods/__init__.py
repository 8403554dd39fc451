"""Time: instants, time zones, billing periods and their names."""
