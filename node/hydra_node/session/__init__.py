"""What every role needs in order to act for a wallet: its settings, its chain connection and its peer.

Start at `session`, which holds the wallet, the chain connection and the event callbacks. `config` loads the settings,
`node` manages the wallet's data directory and peers, and `operation` lets blocking code wait for asynchronous work.
"""
