"""The commands that define metrics, features and plans one at a time."""
