"""Membership consensus and fault-tolerant, deterministic all-reduce (docs/explanation/allreduce.md)."""
