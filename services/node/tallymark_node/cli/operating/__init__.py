"""The commands for operators: status, replicas, backups, moves, keys, certificates and webhooks."""
