"""The server side of the frame protocol, shared by all roles."""
