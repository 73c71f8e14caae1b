"""Records, messages, events and shared state of the sans-IO protocol."""
