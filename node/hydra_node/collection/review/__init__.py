"""The sponsor's review of a campaign's data, from the first submission on. It changes the dataset, and never the pay.

1. `intake` follows the chain and the validators' checks, and downloads the accepted submissions. `delivery` reads them
   back from disk.
2. `screening` flags personal data in them, and hate speech with the model in `moderation`. `marking` notes which
   submissions contradict the others, for which `comparing` turns items into the arrays that `contradictions` tests.
3. On a hosted network, people listen to one another's recordings and cast `votes`. `exchange` carries the votes from
   the host's page to the sponsor, and the sponsor's decisions back.
4. In `submissions`, the sponsor browses the items, drops, restores or corrects them, and gets the list of what remains
   for the dataset. `display` makes items safe to look at.

Start at `ledger`, the SQLite file that holds all of this. Commands, the background node and the dashboard share it. The
host's page has a ledger of its own, so the page and the sponsor derive an item's state by the same rule.

On a host, a ledger is only an index of the campaign's collection. `recording` writes into the collection's record,
`indexing` fills a ledger from it, and `table` lists its items for people.
"""
