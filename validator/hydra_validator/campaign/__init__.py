"""A validator's work on a data campaign: fetch the submissions, score them in sandboxes, and vote on the result.

It may import `scoring`, `committee` and the node's libraries. Start at `judge.CampaignJudge.ballot`.
"""
