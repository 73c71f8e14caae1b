"""The RPC API of Kubo, the reference implementation of IPFS, through which blocking code adds and reads content.

`client` speaks that API, and is where to start reading. It normally talks to `server`, which each Hydra node embeds.
It works with a real Kubo daemon too, to and from which `bridge` copies what a user names. `sandbox_pipe` gives
a sandboxed process a restricted client.
"""
