"""In-memory views of the coordinator's definitions, kept current by watches: metrics, features, joins, operations and erasures."""
