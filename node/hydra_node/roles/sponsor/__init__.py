"""The sponsor, who pays for a model (`jobs`) or for data (`campaigns`). Start at `create` in either package.

`jobs` may import `campaigns`, because a job can train on a campaign's data. Both use `idempotency`, which keeps a
repeated request from paying twice, and `escrow`, which serves, cancels and refunds what is open.
"""
