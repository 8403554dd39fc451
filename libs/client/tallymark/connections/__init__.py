"""A client's connections to the cluster, its credentials, and its cache of account numbers."""
