"""The routes that invoices depend on: bills, exports, corrections, senders and Stripe."""
