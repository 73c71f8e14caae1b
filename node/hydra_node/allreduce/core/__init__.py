"""The data of the all-reduce protocol, which all its state machines share.

`record` defines the log's records, `commit_proof` the signed votes for them, and `log` the hash chain that they form.
`messages` is the wire format, and `events` the input and output of a member's state machine. `context` holds a member's
shared state, including its `contribution_buffer` of received gradients and its `flow_control`. `policy` says what
depends on trust, and `workload` is the interface to the training code.

Start with `record`. The package may import `tensor`.
"""
