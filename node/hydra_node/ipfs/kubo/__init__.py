"""Kubo's RPC API: a client, an embedded server, and the bridge to a real daemon.

It builds on `blockstore` and `ipld`. Start reading at `client`.
"""
