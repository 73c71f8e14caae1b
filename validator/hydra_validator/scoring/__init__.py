"""Score the submissions of a data campaign: which items are accepted, why others are rejected, and what each earns.

Items are compared with the sponsor's *reference set* of clean examples. Every validator must get the same result to the
bit, so these are pure functions that use integers, or floating point in a fixed order. See docs/explanation/scoring.md.

`score` walks through the submissions. `encoders` turn the items into the `rows` of features, which `feature_store`
caches. `item_scorer` then asks three questions about each item:

- Is it new? `copies` finds duplicates, with `photo_alignment` and `sound`. `prompt_answers` finds repeated answers.
- Is it valid? `anomaly` checks its topic, `coherence` whether it is noise, and `labels` and `rare_labels` its label.
  `flag_rates` decides how many flagged items to reject.
- Is it needed? `item_scorer` measures how little the reference has of its kind.

A campaign in which people judge answers has no reference set. `judges` compares its people with each other instead.

`results` has the verdicts' types, `rule` turns them into scores, and `pay` turns scores into tokens. `report` writes
the document on which validators vote. `linalg` and `neighbors` provide reproducible arithmetic.

Start at `score.score_campaign`, and then read `item_scorer.ItemScorer.score`. This package uses no network.
"""
