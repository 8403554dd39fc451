"""The alerts role: delivers alerts to subscribers and webhooks, and runs the senders that report usage."""
