"""Hydra's Ethereum client. It executes each transaction at most once and misses no event, even on a faulty endpoint.

Start at `contracts.client`, whose `connect` returns typed access to the contracts of a network.

- `contracts` has the calls that Hydra makes, and deploys and verifies the contracts. `rewards` builds the Merkle tree
  from which pay is claimed.
- `tx` signs and sends transactions, and records them on disk first. `wallet` holds the keys.
- `events` keeps a local copy of the contracts' events, from which roles learn almost everything.
- `abi` converts between the EVM's bytes and the Python types in `bindings` and `enums`.
- `rpc` is the connection on which all of these rest. It retries, fails over, and never reads older state.
- `embedded` is a whole chain on py-evm, on which hosted networks and devnets run.
- `deployment` is the file with the contracts' addresses, and `frozen_abi` lists what works across releases. `amounts`,
  `abc_caches`, `addresses`, `blocks`, `finality` and `preload` are small utilities.

This package may import only `system` and `errors`, and loads web3.py on first use. See docs/explanation/chain.md.
"""
