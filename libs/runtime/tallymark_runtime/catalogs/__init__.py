"""In-memory views of the coordinator's metrics, features, joins, operations and erasures.

Watches keep the views current.
"""
