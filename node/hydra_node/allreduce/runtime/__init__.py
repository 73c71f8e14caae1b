"""Runs the all-reduce's state machine on a real network, with asyncio.

`driver.Collective` is the entry point: it connects a `Member` to sockets, timers and the training code. `rendezvous`
finds the other members in the DHT, and `send_queue` delivers the outgoing messages. The package may import all of
`allreduce`.
"""
