"""How other roles reach the stores: finding the leader of a partition, and retrying requests."""
