"""The sponsor's review of a finished campaign. It changes the dataset and never the pay, so it needs no consensus.

1. A `delivery` is what the campaign has bought, in the block store of the node that fetched it.
2. `screening` flags personal data in it, and hate speech with the model of `moderation`.
3. In `submissions`, the sponsor browses it, and drops or restores items. `display` makes them safe to look at.

Flags and decisions are kept in a `ledger`, which commands, the background node and the dashboard share.
"""
