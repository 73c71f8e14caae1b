"""The web dashboard: a read-only view of every job and campaign."""
