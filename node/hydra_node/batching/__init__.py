"""Adaptive local batch sizes for heterogeneous workers.

The last axis of every array indexes workers. Leading axes, if any, index independent swarms.
"""
