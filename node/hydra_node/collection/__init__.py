"""A *collection*: what people have given for one purpose, as a folder of ordinary files that outlives the network.

Recordings cannot be made again, so they must not depend on a chain, a validator, a wallet or a database. A collection
needs none of those to be read, and somebody without Hydra can play its files and read its table.

Start at `status`, which has the rules, and at `folder.Collection`. A campaign is one *round* of scoring and pay for a
collection, which may have many.

- **The record.** Everything that is known is a list of `entries`, which `record` keeps twice on disk, and which `state`
  adds up. `files` stores the recordings and photos, and `copies` makes and merges backups.
- **The rules.** `status` says whether an item counts, and why. `texts` does so for the words of a recording.
- **Changes.** `review` screens, votes on, drops and corrects items. `parts` adds recordings and their texts.
- **What follows the record**, by way of `following` and `ranking`: `index` and `part_index` have the sums and lists
  that pages show, and `tables` writes the CSV files. Nothing flows back from them.
- **Datasets.** `selection` lists the items that count, and `transcribed` adds the recordings that people wrote down.
  `judged` adds up judgments of answers by pair, and `preferences` makes rows for DPO of those.
"""
