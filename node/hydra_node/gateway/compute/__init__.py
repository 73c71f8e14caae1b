"""Gradients from browsers, with which the gateway's trainer shares its micro-batches.

Start at `pool`, which assigns the work by a `schedule` and checks the results. `routes` connects the browsers.
`download` and `image` prepare a job's program for their WebAssembly machine.
"""
