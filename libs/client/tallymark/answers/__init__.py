"""The result types and exceptions of SDK calls: totals, events, receipts, entitlements, corrections and bills."""
