"""How other roles reach the stores: finding leaders, retrying requests, finding erased accounts."""
