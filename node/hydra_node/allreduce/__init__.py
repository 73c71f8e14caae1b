"""A fault-tolerant all-reduce: the members of a swarm average their gradients and agree on every step.

The protocol is a state machine without I/O, so that a simulator can run it under any schedule of faults. Start with
`consensus.slot.Slot.drive`, which tells one step, then `member`. Callers use `runtime.driver.Collective`.
It may import `p2p`, `batching` and `system`, and knows nothing of models or of the chain.
"""
