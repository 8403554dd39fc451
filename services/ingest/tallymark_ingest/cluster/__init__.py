"""The gateway's calls about the cluster itself: replicas, releases, keys and the test clock."""
