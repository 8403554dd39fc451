"""Connections between roles: clients, connection pools, listening sockets and TLS."""
