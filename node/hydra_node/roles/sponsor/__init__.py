"""The sponsor, who pays for a trained model (`jobs`) or for data (`campaigns`). Start at `create` in either package.

`jobs` may import `campaigns`, because a job can train on a campaign's data. Both use `idempotency`, which keeps a
repeated request from paying twice, `availability`, which warns if nobody would do the work, and `escrow`, which cancels
and refunds what is open. `job_choices` derives the quick and the overnight job that the organizer's page offers.
"""
