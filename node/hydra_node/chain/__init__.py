"""Hydra's Ethereum client. It executes each transaction at most once and misses no event, even on a faulty endpoint.

Start reading at `contracts.client`, whose `connect` returns typed access to a deployment. Writes then pass through
`tx`, history comes from `events`, and both rest on `rpc`. This package may import only `system` and `errors`, and
loads web3.py on first use. See docs/explanation/chain.md.
"""
