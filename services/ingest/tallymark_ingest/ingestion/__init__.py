"""The path of events through a gateway: from callers' chunks to appends, and back to receipts."""
