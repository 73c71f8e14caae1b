"""Catch-up for lagging members: log replay, anti-entropy and state transfer."""
