"""Dedicated connections for large payloads such as gradients. It builds on `node`. Start reading at `transport`."""
