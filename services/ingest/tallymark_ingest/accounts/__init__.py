"""The gateway's calls about accounts: names, joins and erasures."""
