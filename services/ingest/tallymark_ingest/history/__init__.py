"""The gateway's calls that change stored usage: loads, corrections, voids, levels and retention."""
