"""The HTTP API: a stateless role that translates HTTP requests into SDK calls to the cluster."""
