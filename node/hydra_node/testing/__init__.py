"""Simulators and adversaries for tests, benchmarks and devnets. Production code does not import this package."""
