"""The results and exceptions of SDK calls: totals, events, receipts, entitlements, corrections and bills."""
