"""The cluster's layout at the coordinator: nodes, leaders, leases, and which store holds which replica."""
