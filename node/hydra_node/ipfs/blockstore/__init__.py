"""The on-disk block store: pins, garbage collection and repair."""
