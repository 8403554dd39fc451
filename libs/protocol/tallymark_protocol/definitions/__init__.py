"""Validation and stored forms of what users define: metrics, features, loads and senders."""
