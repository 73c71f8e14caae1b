"""Single-decree Paxos for each slot of the replicated log."""
