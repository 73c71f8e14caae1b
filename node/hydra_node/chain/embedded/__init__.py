"""An Ethereum chain in one Python process, so that Hydra needs no other program: py-evm behind a JSON-RPC server.

It has the methods that Hydra and a browser's wallet need, and never reorganizes. Start at `api`, which answers requests
and hands transactions to the `producer`. The producer decides when to mine, `evm` executes the blocks, and `store`
keeps them in SQLite. `jsonrpc` is the server. A hosted network runs on this chain, and so does a devnet by default.
"""

import hydra_node.chain.preload
