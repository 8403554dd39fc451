"""A run of a sender: it scans all accounts for unreported usage, and sends the reports that are due."""
