"""Catch-up by log entries or by a snapshot. Start with `learner`. It may import `core`."""
