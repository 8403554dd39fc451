"""Rules that several roles apply to calls: access rights, corrections, joins and the audit log."""
