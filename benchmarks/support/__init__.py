"""What only the benchmarks share. What the tests use too is in `harness`."""
