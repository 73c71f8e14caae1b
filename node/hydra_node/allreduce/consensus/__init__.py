"""Single-decree Paxos for each slot of the log. Start with `slot`. It may import `reduction`, `core` and `tensor`."""
