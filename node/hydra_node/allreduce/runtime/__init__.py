"""Connects a `Member` to sockets, timers and a workload. Start with `driver`. It may import all of `allreduce`."""
