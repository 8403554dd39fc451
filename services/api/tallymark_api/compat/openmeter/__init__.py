"""OpenMeter-compatible routes: events, meters, queries and subjects."""
