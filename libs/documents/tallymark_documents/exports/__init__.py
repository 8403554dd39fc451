"""The rows of exports, for the command and the HTTP API: of bills, of their plan lines, and of splits."""
