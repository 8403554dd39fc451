"""The routes of the API: one subpackage for each subject, and one module for each resource."""
