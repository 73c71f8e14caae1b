"""A local, queryable copy of the contracts' events, which follows reorganizations of the chain.

Start at `store`, which keeps the copy current. `logs` downloads raw logs with evidence that none is missing, and
`layouts` decodes them. `index` answers queries, from memory for recent events and from the `archive` on disk for older
ones. `rollbacks` notices that a host has restored an older backup. This package may import `abi` and `rpc`.
"""
