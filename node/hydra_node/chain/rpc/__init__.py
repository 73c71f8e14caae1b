"""A reliable connection over unreliable endpoints. Start reading at `client`. Imports nothing about contracts.

A request passes through `provider` (failover and lag) and `transport` (HTTP), and `outages` repeats it.
"""
