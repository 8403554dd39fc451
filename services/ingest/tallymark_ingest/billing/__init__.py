"""The gateway's calls about what accounts may use and have used, and its scheduled billing jobs."""
