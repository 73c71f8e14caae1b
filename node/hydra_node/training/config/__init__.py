"""The training specification and its validation; importable without torch."""
