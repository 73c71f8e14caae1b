"""Records the work that browsers compute for a gateway, pays for it, and bans a browser whose result was false.

The contracts know only the gateway, as one trainer. It passes its pay on to its browsers, and its stake is lost if one
of them lies.

Start at `ledger`, the SQLite file with the work and the pay. `invitations` keeps, in the same file, which devices may
compute. `payouts` follows each job on the chain, and sends the pay when the job has ended. If validators convict the
gateway, `tracing` finds the browser that is to blame.
"""
