"""An Ethereum chain in one process: py-evm behind JSON-RPC over HTTP on loopback.

Start it with `python -m hydra_node.devnet.embedded --port 0 --data DIR`. Multiple processes can share it through any
Ethereum client library. Blocks are persisted before they become visible.
"""
