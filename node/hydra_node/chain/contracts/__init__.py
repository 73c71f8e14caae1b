"""Everything that the rest of Hydra does with its contracts. Start at `client`.

- `client` connects to a network. It exposes the typed methods in `generated`, which build on `base`.
- `actions` has the calls that move tokens, `committee_moves` the digests that validators sign, and `beacon` the random
  seeds. `erc20` reads the token's symbol, and `ceilings` the limits on a job's size.
- `poller` keeps the local events current. `projection` derives the contracts' state from those events, and `lifecycle`
  follows one job through its phases.
- `plan` computes the contracts and their addresses. `deploy` creates them, and `verification` and `releases` check
  those that somebody else created.
- `forwarder` moves the tokens of an account that has no ether.
- `lost_transactions` sends again what a host has lost by restoring a backup.

This package may import all of `chain` except `rewards`.
"""
