"""The soak test: its load, its probe, and its check of the stored totals."""
