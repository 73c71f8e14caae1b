"""Lets browsers compute gradients for the gateway's trainer, which shares each step's micro-batches with them.

Start at `pool`, which hands out the micro-batches as `schedule` plans, and recomputes some results to check them.
`routes` connects the browsers to the pool through WebSockets. On a host's page, `tabs` decides who may compute.

A browser runs the same exact arithmetic as a trainer, compiled to WebAssembly. `image` lays out a job's model in that
program's memory, and `download` cuts the result into files. Both read a sponsor's files, so `sandboxed` calls them in a
sandbox.
"""
