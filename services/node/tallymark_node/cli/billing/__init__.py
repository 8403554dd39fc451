"""The commands that lead to invoices: bills, exports, statements, senders, and the comparison with Stripe."""
