"""Audits and settlement of training jobs."""
