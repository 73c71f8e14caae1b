"""How well trained models serve each class and group of a test set that stays on the sponsor's machine.

Start with `measuring`. It reads the `holdout` and its `groups`, gets each model's `predictions`, and turns them into
`results` with `statistics`. `wanted` suggests what to buy next, `wording` writes the results for people, and `records`
keeps them for the dashboard and the model card.
"""
