"""The review of a campaign, from its first submission on. It changes the dataset and never the pay.

1. The `intake` follows the chain and the validators' checks, and stores the accepted submissions: the `delivery`.
2. `screening` flags personal data in them, and hate speech with the model of `moderation`.
3. On a hosted network, listeners cast `votes` on recordings. The `exchange` carries the votes from the host's page to
   the sponsor, and the sponsor's decisions back.
4. In `submissions`, the sponsor browses the items, and drops, restores or corrects them. `display` makes them safe to
   look at.
5. The `selection` is what remains for the dataset.

All of this is kept in a `ledger`, which commands, the background node and the dashboard share. The host's page has a
ledger of its own, so the page and the sponsor derive an item's state by the same rule.
"""
