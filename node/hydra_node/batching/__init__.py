"""Splits each global batch among unequal workers, so that they finish together and equal machines earn equally.

Start with `planner.BatchPlanner.plan`. The package imports only `errors`. The last axis of every array indexes
workers. Leading axes, if any, index independent swarms, which lets the policy be trained on many at once.
"""
