"""The on-disk block store: pins, garbage collection, repair and CAR archives."""
