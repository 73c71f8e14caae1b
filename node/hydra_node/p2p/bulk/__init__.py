"""Dedicated encrypted connections for large payloads such as gradients."""
