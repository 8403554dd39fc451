"""Handlers for the calls that gateways, query nodes and operators make to a store."""
