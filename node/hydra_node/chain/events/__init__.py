"""Contract event logs and their reorg-aware local store."""
