"""The gateway's calls about the definitions in the coordinator: metrics, features and plans."""
