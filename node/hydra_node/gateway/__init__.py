"""The gateway, through which browsers without a wallet contribute data and computation.

It may import the roles and everything below them. For data, start at `relayer.py`, whose routes are in `data.py`. For
computation, start at `pool.py`, whose routes are in `compute.py`. The browser's side of both is in `static/`.
"""
