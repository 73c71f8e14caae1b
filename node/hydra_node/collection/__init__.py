"""A *collection*: what people have given for one purpose, as a folder of ordinary files that outlives the network.

Recordings cannot be made again, so they must not depend on a chain, a validator, a wallet or a database. A collection
needs none of those to be read, and somebody without Hydra can play its files and read its table.

Start at `folder.Collection`. Everything that is known about its items is a list of `entries`, which `record` keeps
twice on disk, and which `state` adds up. `files` stores the recordings and photos, and `copies` makes and merges
backups. A campaign is one *round* of scoring and pay for a collection, which may have many.

Recordings that came without a text get one from people: `texts` has the rules, and `parts` makes the changes.
"""
