"""`tallymark demo`: a server with example usage from a fictional service or a git repository."""
