"""The routes of alerts and webhooks, and of the live views of events and alerts."""
