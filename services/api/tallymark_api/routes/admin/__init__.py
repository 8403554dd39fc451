"""The routes for operators: keys, the cluster, operations and the test clock."""
