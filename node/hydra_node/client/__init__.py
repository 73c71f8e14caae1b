"""Hydra as a library: a `Client` for one wallet on one chain, and handles for its jobs, campaigns and data.

Start at `client`. A method documents the API and calls a workflow in `roles` or `daemon`, to which it passes the
client's `Session`. Methods block. Nothing here prints or changes the environment.
"""
