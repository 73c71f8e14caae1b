"""The parts of a `Member`, which keep its copy of the swarm's log current through failures.

`replica` votes on log entries and applies them. `formation` founds or finds a swarm, and with `quorum_recovery`
restarts one that has lost its majority. `heartbeats` repairs lost messages and feeds the `failure_detector`. `catch_up`
downloads missed entries, and `state_transfer` serves them and transfers snapshots of the training state.

Start with `replica`. The package may import all of `allreduce` but `member` and `runtime`.
"""
