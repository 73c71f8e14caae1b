"""Block exchange: provider records and rarest-first downloads from several peers."""
