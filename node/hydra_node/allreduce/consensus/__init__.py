"""Decides one entry of the swarm's log, a training step or a change of members, with single-decree Paxos.

`slot` is what every member does for an entry: it sends its gradient, collects the result and votes. `proposer` is what
the leader does in addition, and `acceptor` holds the voting rules on which safety depends. Start with
`slot.Slot.drive`. The package may import `reduction`, `core` and `tensor`.
"""
