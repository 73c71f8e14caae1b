"""Failure detection, the first view, and recovery from loss of quorum."""
