"""Hydra's Python API: a `Client` for one wallet on one network, and handles for what the client creates or looks up.

Start at `client`. It returns the handles in `jobs`, `campaigns` and `submissions`, whose common base is in `escrow`,
and those in `datasets`. `storage` manages the content on disk, and `volunteer` controls the background process.

This package has almost no logic. A method documents the API and calls a workflow of a lower layer, to which it
passes the client's `Session`. Methods block. Nothing here prints or changes the environment.
"""
