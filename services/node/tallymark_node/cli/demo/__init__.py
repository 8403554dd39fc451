"""`tallymark demo`: a server with example usage, of a made-up service or of a git repository."""
