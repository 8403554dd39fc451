"""The routes of what accounts may use: features, plans, subscriptions, grants, caps and takes."""
