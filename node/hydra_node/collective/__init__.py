"""Agreed membership views and the fault-tolerant, exact All-Reduce (docs/explanation/allreduce.md)."""
