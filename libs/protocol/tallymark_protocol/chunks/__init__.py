"""The binary column format in which events travel from a client into the log."""
