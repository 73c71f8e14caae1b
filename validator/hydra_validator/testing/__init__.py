"""Byzantine validators for tests and devnets. Production code does not import this package."""
