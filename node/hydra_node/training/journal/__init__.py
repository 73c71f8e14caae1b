"""A trainer's journal of committed steps, stored in a write-ahead log."""
