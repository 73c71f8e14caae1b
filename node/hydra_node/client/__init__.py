"""Hydra as a library: a `Client` for one wallet on one chain, and handles for jobs, campaigns and submissions.

Start at `client`. Its methods block, and run their coroutines as an `operation`. They share a `session`, which holds
the wallet and the chain, and a `node`. Several processes may use one node: `election` decides which of them runs it and
performs the wallet's `duties` (decision 0096). Nothing here prints or changes the environment.
"""
