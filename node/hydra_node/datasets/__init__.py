"""Read users' files into datasets, store those in IPFS, and read or export them again.

A dataset is a sequence of rows. A `Row` is a dict of values, which the typed `columns` describe. Start there, and at
`sharded.open_dataset`, which reads both ways of storing rows:

- A sponsor's own data is stored as `parquet` shards. `importing` passes the rows from the `readers` to `sharded.write`.
- In a *campaign*, a paid call for data, contributors submit rows as `items`, which are scored and paid one by one.
  `cells` encodes their values, `merkle` commits to them, and a `campaign_manifest` lists the accepted ones.

`lineage` tracks who gave each row and on what terms. `combining` joins datasets, `splitting` chooses the held-out rows,
and `exporting` writes files for other tools. `row_keys` recognizes equal rows, and `features` encodes rows for the
built-in networks. `audio`, `images` and `unicode` handle the three kinds of untrusted content, and `annotations` parses
the files of ELAN, Praat and the like. `dates` reads dates, and `spelling` tells whether two names are one class;
an export holds copies of both.
"""
