"""An Ethereum chain in one process, so that trying Hydra needs no other program: py-evm behind JSON-RPC on loopback.

It has the methods that Hydra and a browser's wallet need, and never reorganizes. Start reading at `api`, which hands
transactions to the `producer`, which builds the blocks of `evm`. Only this package imports py-evm.
"""
