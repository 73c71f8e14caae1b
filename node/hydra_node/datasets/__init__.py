"""Data in IPFS: how it gets there from users' files, and how it is read back.

A `Row` is a dict of values, which typed `Column`s describe. Rows are stored in one of two ways:

- A sponsor's own data becomes Parquet shards: `importing` passes rows from the `readers` to `sharded.write`.
- Contributors submit rows as `items`, which are scored and paid one by one.
  `cells` encodes their values, and a `campaign_manifest` lists those that were accepted.

`sharded.open_dataset` reads both. Start there and in `columns`. Of Hydra, this package imports only `ipfs`.
"""
