"""Telemetry and health checks, and the endpoints that serve them."""
