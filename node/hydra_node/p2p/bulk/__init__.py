"""Dedicated TCP connections for large payloads, such as gradients, which would slow the event loop down.

`transport` opens these connections between two running peers, and falls back to their ordinary connection if it cannot.
`stream` has the wire format, the encryption and the blocking code that runs in threads. Start reading at
`transport.BulkTransport`.
"""
