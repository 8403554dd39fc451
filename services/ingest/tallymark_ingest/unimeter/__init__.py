"""Serves Unimeter clients on the gateway's port, by translating their protocol into SDK calls.

`layout` defines the wire format, `requests` splits a connection's bytes into requests, and `events`,
`schemas` and `usage` decode and encode the payloads. These modules are pure. `connection` handles one client
and responds in request order, `calls` executes requests against the cluster, `ingestion` stores events, and
`alert_pushes` pushes new alerts.
"""
