"""Deterministic simulation of a swarm under seeded fault schedules."""
