"""Scoring of a campaign's submissions: pure functions from data to integers (docs/explanation/scoring.md).

It may import the node's data formats and models, but uses no network. Start at `score.score_campaign`, and then read
`scorer.Scorer.score`, which asks whether an item is new, valid and needed.
"""
