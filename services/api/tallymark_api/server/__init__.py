"""Request processing before the handler: origin and permission checks, validation, and idempotency keys."""
