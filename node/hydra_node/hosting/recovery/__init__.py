"""Let a hosted network go on without its chain: after damage, after a change of the contracts, or from a backup.

`replacement` moves an unusable chain aside, and begins a new one with the numbers and credits in the `chain_record`.
`next_campaigns` then gives each open collection a campaign there. `backups` rely on that, and so hold no chain.
"""
