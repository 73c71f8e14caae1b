"""Transaction sending: the durable outbox, nonces, fees and confirmation tracking."""
