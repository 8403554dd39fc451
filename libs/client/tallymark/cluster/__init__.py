"""The administrative calls: metrics, features, loads, accounts, keys, webhooks, senders and the audit log."""
