"""IPFS blocks on disk, with pins, garbage collection and repair.

`store` reads and writes the blocks, and is where to start reading. `fetching` gets missing ones from peers, `tags`
gives pins names, `seals` marks files that are secret for now, and `maintenance` has the background tasks. `online` and
`offline` offer a store as `Blocks`, with and without peers.
"""
