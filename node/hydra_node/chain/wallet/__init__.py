"""Keystores, passwords, signatures and commit-reveal secrets."""
