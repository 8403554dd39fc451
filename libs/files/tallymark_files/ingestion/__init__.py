"""Previews a file, sends its events to the cluster, and detects rows that are already stored."""
