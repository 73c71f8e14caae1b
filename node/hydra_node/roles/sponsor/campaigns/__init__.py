"""A sponsor's data campaigns. Start at `create.open_campaign`, which turns a `request` into an open campaign.

`follow` then builds the dataset from what the `review` keeps, and `names` lets any command use it as `campaign:N`.
"""
