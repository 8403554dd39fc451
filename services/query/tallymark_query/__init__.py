"""The query node: answers queries by merging the stores' results, and builds bills and statements."""
