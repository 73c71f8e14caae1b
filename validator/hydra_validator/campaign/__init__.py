"""A validator's work on a data campaign: fetch the submissions, score them in sandboxes, and compute the pay.

- `judge` holds `CampaignJudge`, which the voting protocol of `committee` calls.
- `payloads` downloads and validates the file of each submission.
- `sandboxed` runs the functions of `scoring` in confined processes, because they read strangers' data.
- `arrival_checks` scores each submission provisionally when it arrives, for the sponsor's review.

Start at `CampaignJudge.ballot`. This package may import `scoring`, `committee` and `hydra_node`.
"""
