"""The gateway's part of the audit log: building, storing and listing entries."""
