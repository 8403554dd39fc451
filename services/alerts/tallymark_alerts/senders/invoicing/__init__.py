"""The rules by which Stripe puts a report on an invoice, and the list of reports that are on none. Pure."""
