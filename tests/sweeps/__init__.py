"""Thousands of simulated schedules, which take too long to run with the unit tests."""
