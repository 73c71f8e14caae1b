"""A fault-tolerant all-reduce: the machines that train one model average their gradients and agree on every step.

An ordinary all-reduce fails when one machine disappears. Here each training step is an entry of a replicated log, which
the machines (the *members* of a *swarm*) commit with Paxos. Members can therefore crash, leave and join, and all
survivors still apply the same bits. The protocol is a state machine without I/O, so that a simulator can run it under
any schedule of faults.

From the top down:

- `runtime` runs the state machine on real sockets and timers. Callers use `runtime.driver.Collective`.
- `member` is the state machine of one peer. It routes each event to the parts in `replication`.
- `replication` founds a swarm, applies the log, sends heartbeats, and lets a lagging peer catch up.
- `consensus` decides one entry of the log, and `reduction` holds the gradient data of one attempt at a step.
- `core` defines records, messages and shared state, and `tensor` the deterministic arithmetic and the wire formats.
- `options` holds the settings, and `errors` the exceptions.

Start with `consensus.slot.Slot.drive`, which tells one step from its plan to its commit. The package may import `p2p`,
`batching` and `system`, and knows nothing of models or of the chain.
"""
