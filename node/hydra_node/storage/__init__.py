"""The datasets in a wallet's block store. Start at `datasets`, which imports and exports them.

`kubo` fetches data from the user's own IPFS daemon. `withdrawals` takes the rows that contributors have withdrawn out
of a dataset, and `erasure` deletes the stored datasets and samples that still hold such rows.
"""
