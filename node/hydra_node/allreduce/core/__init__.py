"""The protocol's records, messages, events and shared state. Start with `record`. It may import `tensor`."""
