"""The `tallymark` command, and the wiring that starts the server's roles from the settings."""
