"""What training jobs and data campaigns have in common: both are a reward in escrow, which validators settle.

- Before paying, `idempotency` keeps a repeated request from paying twice, and `availability` warns if nobody would do
  the work.
- `sponsoring` hands over the inputs and collects the refund. `committee` waits for validators, and appeals a result.
- `listing` lists what is on a chain, and `status` describes one job or campaign, with the `documents` of its peers.
"""
